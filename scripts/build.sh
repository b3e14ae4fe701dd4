#!/usr/bin/env bash
# build.sh DIR writes the command and THIRD_PARTY_LICENSES to DIR, for the GOOS
# and GOARCH of the environment. These variables configure it:
#
#   VERSION      what `metaetcd version` prints
#   BUILD_FLAGS  further flags for go build
set -euo pipefail
mkdir -p "${1:?usage: $0 DIR}"
out=$(cd "$1" && pwd)
cd "$(dirname "$0")/../cmd/metaetcd"

readonly repository=github.com/metaetcd/metaetcd
temp=$(mktemp -d)
trap 'rm -rf "$temp"' EXIT

# In the workspace, other modules would raise the versions of the command's
# dependencies. A copy of its go.mod takes only the library from the checkout.
export GOWORK=off CGO_ENABLED=${CGO_ENABLED:-0}
cp go.mod go.sum "$temp"
go mod edit -replace=$repository=../.. -replace=$repository/metaetcdtest=../../metaetcdtest "$temp/go.mod"

# shellcheck disable=SC2086 # BUILD_FLAGS is a list
go build -modfile="$temp/go.mod" ${BUILD_FLAGS--trimpath} -o "$out/metaetcd" \
	-ldflags "-s -w -X github.com/metaetcd/metaetcd/cmd/metaetcd/internal/buildinfo.version=${VERSION-}" .

list() { go list -modfile="$temp/go.mod" "$@"; }

# notices DIR prints the names of the licenses and notices in DIR.
notices() {
	find "$1" -maxdepth 1 -type f ! -name '*.go' ! -name '*.sh' \
		\( -iname '*licen[cs]e*' -o -iname 'copying*' -o -iname 'notice*' -o -iname 'patents*' \)
}

section() { printf '\n==== %s ====\n\n' "$1" && cat "$2"; }

# A package may have a license of its own, so each directory from a linked
# package up to its module counts.
list -deps -f '{{with .Module}}{{if not (or .Main .Replace)}}{{.Path}} {{.Version}}|{{.Dir}}|{{$.Dir}}{{end}}{{end}}' . |
	while IFS='|' read -r module root dir; do
		while [[ $dir == "$root"* ]]; do
			echo "$module|$root|$dir"
			dir=${dir%/*}
		done
	done | LC_ALL=C sort -u >"$temp/directories"
{
	echo "The metaetcd command contains the following software."
	# Some distributions move Go's license out of GOROOT. x/sys has the same one.
	license=$(go env GOROOT)/LICENSE
	[[ -e $license ]] || license=$(list -m -f '{{.Dir}}' golang.org/x/sys)/LICENSE
	section "Go $(go env GOVERSION): LICENSE" "$license"
	while IFS='|' read -r module root dir; do
		files=$(notices "$dir" | LC_ALL=C sort)
		if [[ -n $files ]]; then
			while read -r file; do section "$module: ${file#"$root"/}" "$file"; done <<<"$files"
		elif [[ $dir == "$root" ]]; then
			echo "$module has no license" >&2
			exit 1
		fi
	done <"$temp/directories"
} >"$out/THIRD_PARTY_LICENSES"
