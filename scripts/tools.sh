#!/usr/bin/env bash
# Installs, from conda-forge, those programs of a tier that are not in PATH, and
# prints a PATH that has them all:
#
#   PATH=$(scripts/tools.sh ci)
#   PATH=$(scripts/tools.sh nightly)
#
# It needs micromamba only if something is missing. The system's own programs,
# such as openssl, ip and unshare, are left to its package manager.
set -euo pipefail

# Each entry is a program and the package that has it.
ci=(helm:kubernetes-helm)
nightly=(rclone:rclone kube-apiserver:kubernetes-server kubelet:kubernetes-node kubectl:kubernetes-client)

case ${1-} in
ci) wanted=("${ci[@]}") ;;
nightly) wanted=("${ci[@]}" "${nightly[@]}") ;;
*)
	echo "usage: $0 ci|nightly" >&2
	exit 2
	;;
esac

for entry in "${wanted[@]}"; do
	program=${entry%%:*}
	package=${entry#*:}
	command -v "$program" >/dev/null && continue
	prefix=${XDG_CACHE_HOME:-$HOME/.cache}/metaetcd/$package
	[[ -x $prefix/bin/$program ]] || micromamba create --yes --quiet --prefix "$prefix" --channel conda-forge "$package" >&2
	PATH=$PATH:$prefix/bin
done
echo "$PATH"
