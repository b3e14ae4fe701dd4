#!/usr/bin/env bash
# Builds kube-apiserver as the file given, from any directory.
#
# Kubernetes reads its version from variables that the linker sets. Without
# them it reports v0.0.0 to its clients.
set -euo pipefail
output=${1:?usage: $0 OUTPUT}
[[ $output == /* ]] || output=$PWD/$output
cd "$(dirname "$0")"
export GOWORK=off

version=$(go list -m -f '{{.Version}}' k8s.io/kubernetes)
IFS=. read -r major minor _ <<<"${version#v}"
stamp=("gitVersion=$version+metaetcd" "gitMajor=$major" "gitMinor=$minor")
if commit=$(git rev-parse HEAD 2>/dev/null); then
	state=clean
	[[ -z $(git status --porcelain) ]] || state=dirty
	date=$(TZ=UTC git log -1 --no-show-signature --date=format-local:%Y-%m-%dT%H:%M:%SZ --format=%cd)
	stamp+=("gitCommit=$commit" "gitTreeState=$state" "buildDate=$date")
else
	stamp+=("gitCommit=") # a source archive
fi

flags="-s -w"
for value in "${stamp[@]}"; do
	flags+=" -X k8s.io/component-base/version.$value -X k8s.io/client-go/pkg/version.$value"
done
go build -ldflags "$flags" -o "$output" .
