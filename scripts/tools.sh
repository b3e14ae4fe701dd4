#!/usr/bin/env bash
# Installs the programs that tests need from conda-forge, at the versions that the
# docs name, and prints a PATH that begins with them:
#
#   PATH=$(scripts/tools.sh ci)
#   PATH=$(scripts/tools.sh nightly)
#
# Without micromamba, it accepts any version that is in PATH, and says so. The
# system's own programs, such as openssl, ip and unshare, are left to its
# package manager.
set -euo pipefail

readonly kubernetes=1.34.3

# Each entry is a program, the package that has it, and its version.
ci=("helm kubernetes-helm 4.2.0")
nightly=(
	"node nodejs 26.10.0"
	"rclone rclone 1.73.3"
	"kube-apiserver kubernetes-server $kubernetes" # with kubelet and kubeadm
	"kubectl kubernetes-client $kubernetes"
)

case ${1-} in
ci) wanted=("${ci[@]}") ;;
nightly) wanted=("${ci[@]}" "${nightly[@]}") ;;
*)
	echo "usage: $0 ci|nightly" >&2
	exit 2
	;;
esac

for entry in "${wanted[@]}"; do
	read -r program package version <<<"$entry"
	prefix=${XDG_CACHE_HOME:-$HOME/.cache}/metaetcd/$package
	if compgen -G "$prefix/conda-meta/$package-$version-*.json" >/dev/null; then
		PATH=$prefix/bin:$PATH
	elif command -v micromamba >/dev/null; then
		micromamba create --yes --quiet --prefix "$prefix" --channel conda-forge "$package==$version" >&2
		PATH=$prefix/bin:$PATH
	elif found=$(command -v "$program"); then
		echo "$0: using $found, because micromamba is needed to install version $version" >&2
	else
		echo "$0: install micromamba, or $program $version" >&2
		exit 1
	fi
done
echo "$PATH"
