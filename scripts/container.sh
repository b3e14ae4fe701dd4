#!/usr/bin/env bash
# Runs a command on a copy of the working tree, under the limits of an ordinary
# container:
#
#   scripts/container.sh make test
#
# The command is not root. It has 64 MiB of /dev/shm, 4 GiB of memory and 1,024
# open files, and no .git, git, C compiler or IPv6. Its only network is loopback.
# /tmp is read-only, so that a program which ignores TMPDIR fails.
#
# The script needs Linux, root or sudo, util-linux and ip. Builds without cgo
# share little with others, so the command has its own cache inside Go's. It sees
# the same paths from every checkout, which keeps that cache warm.
set -euo pipefail
# After a signal, bash waits for the running command before it cleans up.
trap 'exit 130' INT TERM

readonly memory=$((4 << 30)) nobody=65534
self=$(realpath "$0")
cd "$(dirname "$self")/.."

# prepare runs as the caller, who has the network and Go's settings.
prepare() {
	local uid=$nobody gid=$nobody sudo=()
	if ((EUID != 0)); then
		uid=$EUID gid=$(id -g) sudo=(sudo)
	fi
	# Listing the packages downloads their modules.
	go list -deps -test work >/dev/null
	GOWORK=off go -C cmd/kube-apiserver list -deps -test ./... >/dev/null
	cache=$(go env GOCACHE)/container-$uid
	mkdir -p "$cache"

	root=$(mktemp -d -t metaetcd-container-XXXXXX)
	trap 'rm -rf "$root"' EXIT
	mkdir "$root"/{bin,cache,go,home,mod,src,tmp}
	git ls-files -z --cached --others --exclude-standard |
		tar --create --null --files-from=- --ignore-failed-read | tar --extract --directory="$root/src"
	ln -s /usr/bin/* "$root/bin"
	rm -f "$root"/bin/{cc,c++,*gcc*,*g++*,clang*,git}
	chown -R --no-dereference "$uid:$gid" "$root"
	chown "$uid:$gid" "$cache"

	"${sudo[@]}" env root="$root" cache="$cache" goroot="$(go env GOROOT)" modules="$(go env GOMODCACHE)" \
		uid="$uid" gid="$gid" "$self" --limit "$@"
}

# limit runs as root. It makes the cgroup and the namespaces, whose processes all
# end with the command.
limit() {
	local parent=/sys/fs/cgroup max=memory.max swap=memory.swap.max
	events=memory.events
	if [[ -d /sys/fs/cgroup/memory ]]; then # cgroup v1
		parent=/sys/fs/cgroup/memory$(awk -F: '$2 == "memory" { print $3 }' /proc/self/cgroup)
		max=memory.limit_in_bytes swap=memory.swappiness events=memory.oom_control
	fi
	export group=$parent/${root##*/}
	mkdir "$group"
	trap 'grep "^oom_kill [1-9]" "$group/$events" >&2 || true; rmdir "$group"' EXIT
	echo $memory >"$group/$max"
	if [[ -e $group/$swap ]]; then
		echo 0 >"$group/$swap"
	fi
	unshare --mount --net --pid --mount-proc --kill-child "$self" --enter "$@"
}

# enter is the first process in the namespaces, and reaps their orphans.
enter() {
	echo 0 >"$group/cgroup.procs"
	ulimit -n 1024
	if [[ -d /proc/sys/net/ipv6 ]]; then
		echo 1 >/proc/sys/net/ipv6/conf/all/disable_ipv6
	fi
	ip link set lo up

	mount --bind "$cache" "$root/cache"
	mount --bind --read-only "$goroot" "$root/go"
	mount --bind --read-only "$modules" "$root/mod"
	mount --rbind "$root" /mnt
	mount -t tmpfs -o size=64m tmpfs /dev/shm
	mount -t tmpfs -o ro tmpfs /tmp

	cd /mnt/src
	setpriv --reuid="$uid" --regid="$gid" --clear-groups --no-new-privs \
		env --ignore-environment PATH=/mnt/go/bin:/mnt/bin HOME=/mnt/home TMPDIR=/mnt/tmp \
		GOCACHE=/mnt/cache GOMODCACHE=/mnt/mod GOPROXY=off "$@"
}

case ${1-} in
--limit) limit "${@:2}" ;;
--enter) enter "${@:2}" ;;
"" | -*)
	echo "usage: $0 COMMAND [ARGUMENT...]" >&2
	exit 2
	;;
*) prepare "$@" ;;
esac
