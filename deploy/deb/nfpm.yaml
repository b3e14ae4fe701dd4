# The Debian package. scripts/dist.sh sets the variables; STAGE is a directory
# with the contents of the platform's archive.
name: metaetcd
version: ${VERSION}
arch: ${ARCH}
section: database
maintainer: The metaetcd authors
homepage: https://github.com/metaetcd/metaetcd
license: Apache-2.0
description: |-
  several etcd clusters as one etcd
  The metaetcd command serves etcd's API for a meta cluster, and administers it.
  The package has systemd units for it and for the etcd servers, and enables none.
depends: [passwd]
scripts:
  postinstall: deploy/deb/postinst
  preremove: deploy/deb/prerm
  postremove: deploy/deb/postrm
contents:
  - { expand: true, src: "${STAGE}/metaetcd", dst: /usr/bin/metaetcd }
  - { expand: true, src: "${STAGE}/deploy/systemd/*.service", dst: /usr/lib/systemd/system/ }
  - { expand: true, src: "${STAGE}/deploy/systemd/*.mount", dst: /usr/lib/systemd/system/ }
  - expand: true
    src: ${STAGE}/deploy/systemd/var-lib-metaetcd-.mount.d/order.conf
    dst: /usr/lib/systemd/system/var-lib-metaetcd-.mount.d/order.conf
  - { expand: true, src: "${STAGE}/completions/metaetcd.bash", dst: /usr/share/bash-completion/completions/metaetcd }
  - { expand: true, src: "${STAGE}/completions/metaetcd.zsh", dst: /usr/share/zsh/vendor-completions/_metaetcd }
  - { expand: true, src: "${STAGE}/completions/metaetcd.fish", dst: /usr/share/fish/vendor_completions.d/metaetcd.fish }
  - { expand: true, src: "${STAGE}/deploy", dst: /usr/share/metaetcd, type: tree }
  - { expand: true, src: "${STAGE}/LICENSE", dst: /usr/share/doc/metaetcd/copyright }
  - { expand: true, src: "${STAGE}/THIRD_PARTY_LICENSES", dst: /usr/share/doc/metaetcd/THIRD_PARTY_LICENSES }
  - { expand: true, src: "${STAGE}/*.md", dst: /usr/share/doc/metaetcd/ }
