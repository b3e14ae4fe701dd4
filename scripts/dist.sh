#!/usr/bin/env bash
# Builds the files of a release: an archive for each platform, a Debian package
# for each Linux platform, the Helm chart, and their checksums. These variables
# configure it:
#
#   DIST         the output directory
#   PLATFORMS    pairs of GOOS/GOARCH
#   VERSION      what `metaetcd version` prints
#   IMAGE        the repository of the chart's image
#   BUILD_FLAGS  further flags for go build
set -euo pipefail
cd "$(dirname "$0")/.."
umask 022

readonly nfpm=github.com/goreleaser/nfpm/v2/cmd/nfpm@v2.49.1
platforms=${PLATFORMS:-linux/amd64 linux/arm64 darwin/amd64 darwin/arm64}
version=${VERSION:-$(scripts/version.sh)}

die() {
	echo "$*" >&2
	exit 2
}

[[ $version =~ ^v[0-9]+\.[0-9]+\.[0-9]+([-+][0-9A-Za-z.+-]+)?$ ]] || die "VERSION is \"$version\", want one like v0.1.0"
for platform in $platforms; do
	[[ $platform =~ ^(linux|darwin)/(amd64|arm64)$ ]] || die "PLATFORMS has \"$platform\", want linux or darwin, a slash, and amd64 or arm64"
done
mkdir -p "${DIST:=dist}"
dist=$(cd "$DIST" && pwd)
temp=$(mktemp -d)
trap 'rm -rf "$temp"' EXIT

# build OS/ARCH writes the command and its licenses to $temp/OS/ARCH.
build() { GOOS=${1%/*} GOARCH=${1#*/} VERSION=$version scripts/build.sh "$temp/$1"; }

# All platforms ship these files. Certificates that were issued for Compose in
# deploy must not be among them, so deploy is not copied as a whole.
mkdir -p "$temp/common/completions" "$temp/common/deploy"
cp LICENSE README.md CHANGELOG.md "$temp/common"
for file in deploy/{systemd,prometheus,grafana,kubernetes,kubeadm}/*.{service,mount,yaml,json,sh} deploy/systemd/*.d/*.conf; do
	[[ -e $file ]] || continue
	mkdir -p "$temp/common/${file%/*}"
	cp "$file" "$temp/common/$file"
done
host=$(go env GOHOSTOS)/$(go env GOHOSTARCH)
build "$host"
for shell in bash zsh fish; do
	"$temp/$host/metaetcd" completion $shell >"$temp/common/completions/metaetcd.$shell"
done
chmod -R a+rX "$temp/common"

# Without these flags, the archives would name the user who built them.
owner=(--uid 0 --gid 0 --no-xattrs)
[[ $(tar --version) != *GNU* ]] || owner=(--owner=0 --group=0)

# A chart's archive is its directory. The copy has files in place of the links.
chart=$temp/chart/metaetcd
mkdir "$temp/chart"
cp -RL deploy/helm/metaetcd "$chart"
sed "/^#/d; s/^version: .*/version: ${version#v}/; s/^appVersion: .*/appVersion: ${version/+/_}/" deploy/helm/metaetcd/Chart.yaml >"$chart/Chart.yaml"
sed "s|localhost/metaetcd|${IMAGE:-&}|" deploy/helm/metaetcd/values.yaml >"$chart/values.yaml"
cp "$chart/values.yaml" "$chart/files/defaults.yaml"
files=("metaetcd-${version#v}.tgz")
COPYFILE_DISABLE=1 tar -C "$temp/chart" "${owner[@]}" --numeric-owner -czf "$dist/${files[0]}" metaetcd

for platform in $platforms; do
	name=metaetcd_${version#v}_${platform/\//_}
	echo "== $name"
	[[ $platform == "$host" ]] || build "$platform"
	cp -R "$temp/common" "$temp/$name"
	cp "$temp/$platform"/* "$temp/$name"
	COPYFILE_DISABLE=1 tar -C "$temp" "${owner[@]}" --numeric-owner -czf "$dist/$name.tar.gz" "$name"
	files+=("$name.tar.gz")
	if [[ $platform == linux/* ]]; then
		(
			unset CGO_ENABLED GOOS GOARCH # these are for metaetcd, not for nfpm
			STAGE=$temp/$name ARCH=${platform#*/} VERSION=$version \
				go run $nfpm package --config deploy/deb/nfpm.yaml --target "$dist/$name.deb"
		)
		files+=("$name.deb")
	fi
done

sha256=(sha256sum)
command -v sha256sum >/dev/null || sha256=(shasum -a 256)
cd "$dist"
"${sha256[@]}" "${files[@]}" | tee SHA256SUMS
