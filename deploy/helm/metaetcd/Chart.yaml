# `make dist` sets both versions to those of the release.
apiVersion: v2
name: metaetcd
description: Several etcd clusters as one etcd, highly available and with mutual TLS
type: application
version: 0.0.0
appVersion: latest
kubeVersion: ">=1.27.0-0"
home: https://github.com/metaetcd/metaetcd
annotations:
  licenses: Apache-2.0
