#!/usr/bin/env bash
# lab.sh PROGRAM... runs a program on a network of its own. When that ends, or this
# script gets a signal, it removes all processes, the cgroup and $METAETCD_LAB.
set -euo pipefail

clean_up() {
	trap '' INT TERM HUP PIPE
	if [[ -n ${cgroup-} ]]; then
		echo 1 >"$cgroup/cgroup.kill"
		while grep --quiet 'populated 1' "$cgroup/cgroup.events"; do sleep 0.1; done
		find "$cgroup" -depth -type d -delete
	fi
	rm -rf --one-file-system "${METAETCD_LAB:?}"
}
cgroup=
trap clean_up EXIT
trap 'exit 1' INT TERM HUP PIPE

hierarchy=$(findmnt --noheadings --first-only --types cgroup2 --output TARGET) || {
	echo "cgroup v2 is not mounted" >&2
	exit 1
}
cgroup=$(mktemp --directory "$hierarchy$(sed -n 's/^0:://p' /proc/self/cgroup)/metaetcd-lab.XXXXXX")

# init is process 1. It stays, to reap orphans: a host cannot end while it has a zombie.
init() {
	mount -t tmpfs tmpfs /run
	echo 127.0.0.1 localhost >/run/hosts
	mount --bind /run/hosts /etc/hosts
	# Where resolv.conf is a link into /run, it is gone already.
	[[ ! -e /etc/resolv.conf ]] || mount --bind /dev/null /etc/resolv.conf
	ip link set lo up
	ip link add name switch address 02:00:00:00:00:01 type bridge
	ip address add 192.0.2.100/24 dev switch
	ip link set switch up
	"$@" &
	wait $!
}

(
	umask 022
	echo 0 >"$cgroup/cgroup.procs"
	export METAETCD_LAB_CGROUP=$cgroup
	exec unshare --net --mount --pid --mount-proc --kill-child bash -ec "$(declare -f init); init \"\$@\"" init "$@"
) &
wait $!
