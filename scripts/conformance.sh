#!/usr/bin/env bash
# Builds Kubernetes' conformance tests, and the programs that they need, into a
# directory. They come from Go modules, at the linked kube-apiserver's version.
set -euo pipefail
mkdir -p "${1:?usage: $0 DIRECTORY}"
output=$(cd "$1" && pwd)
cd "$(dirname "$0")/../cmd/kube-apiserver"
export GOWORK=off

# They need more modules than the server, whose go.mod must stay tidy.
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cp go.mod go.sum "$work"

version=$(go list -m -f '{{.Version}}' k8s.io/kubernetes)
IFS=. read -r major minor _ <<<"${version#v}"
link="-s -w"
for value in "gitVersion=$version" "gitMajor=$major" "gitMinor=$minor"; do
	link+=" -X k8s.io/component-base/version.$value -X k8s.io/client-go/pkg/version.$value"
done
flags=(-mod=mod -modfile "$work/go.mod" -ldflags "$link")

go build "${flags[@]}" -o "$output/" \
	github.com/onsi/ginkgo/v2/ginkgo k8s.io/kubernetes/cmd/{kube-controller-manager,kube-scheduler,kubectl}
# The tests mostly wait, and compile faster without optimization.
go test -c -vet=off "${flags[@]}" -gcflags 'k8s.io/kubernetes/test/e2e/...=-N -l -dwarf=false' \
	-o "$output/e2e.test" k8s.io/kubernetes/test/e2e
