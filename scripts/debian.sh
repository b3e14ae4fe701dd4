#!/usr/bin/env bash
# Makes a Debian tree for the hosts of tests/internal/hosts, unless it is cached,
# and prints its path:
#
#   scripts/debian.sh base    systemd, apt and ssh
#   scripts/debian.sh tools   the same, and programs that use what we ship
#
# It needs root, debootstrap and debian-archive-keyring. DEBIAN_MIRROR replaces
# debootstrap's default mirror. To get newer packages, delete the tree.
set -euo pipefail
umask 022

readonly suite=trixie
base=(systemd systemd-sysv dbus curl iproute2 procps openssh-server openssh-client)
# The docs name these versions. Debian replaces its own revisions, so those are open.
tools=(
	'prometheus=2.53.*' 'podman=5.4.*' 'docker-compose=2.26.*' runc netavark aardvark-dns nftables catatonit make git openssl
	'patroni=4.0.*' 'postgresql=17+*' python3-etcd 'python3-etcd3=0.12.0-*'
)

# These units would act on the kernel that all hosts share, or only cost time.
masked=(
	systemd-{sysctl,binfmt,modules-load,random-seed,pstore,logind}.service console-getty.service getty.target timers.target
	proc-sys-fs-binfmt_misc.{automount,mount} sys-kernel-{debug,tracing,config}.mount sys-fs-fuse-connections.mount dev-hugepages.mount
)

case ${1-} in
base) packages=("${base[@]}") ;;
tools) packages=("${tools[@]}") ;;
*)
	echo "usage: $0 base|tools" >&2
	exit 2
	;;
esac
tree=${XDG_CACHE_HOME:-$HOME/.cache}/metaetcd/debian/$1

# isolated runs a program whose mounts and children end with it.
isolated() { unshare --mount --uts --ipc --pid --fork --mount-proc --kill-child "$@"; }

make_base() {
	local list=${packages[*]} unit
	rm -rf "$tree"
	isolated debootstrap --variant=minbase --force-check-gpg --include="${list// /,}" $suite "$tree" ${DEBIAN_MIRROR:+"$DEBIAN_MIRROR"}
	for unit in "${masked[@]}"; do
		ln -sf /dev/null "$tree/etc/systemd/system/$unit"
	done

	# Root can log in from any host to any other, and has a hardened umask there too.
	install -d -m 700 "$tree/root/.ssh"
	chroot "$tree" ssh-keygen -q -t ed25519 -N '' -C root -f /root/.ssh/id_ed25519
	cp "$tree"/root/.ssh/{id_ed25519.pub,authorized_keys}
	echo "* $(<"$tree/etc/ssh/ssh_host_ed25519_key.pub")" >"$tree/etc/ssh/ssh_known_hosts"
	echo 'UsePAM no' >"$tree/etc/ssh/sshd_config.d/hosts.conf"
	mkdir -p "$tree/etc/systemd/system/ssh.service.d"
	printf '%s\n' '[Service]' 'UMask=0027' >"$tree/etc/systemd/system/ssh.service.d/umask.conf"
}

# make_tools adds to a copy of the base tree. No service of the new packages is enabled.
make_tools() {
	local from
	from=$("$0" base)
	if [[ $from.packages -nt $tree.packages ]]; then
		rm -rf "$tree"
		cp --archive "$from" "$tree"
	fi
	cp /etc/resolv.conf /etc/hosts "$tree/etc"
	printf '%s\n' '#!/bin/sh' 'exit 101' | install /dev/stdin "$tree/usr/sbin/policy-rc.d"
	DEBIAN_FRONTEND=noninteractive isolated chroot "$tree" sh -ec \
		'mount -t proc proc /proc; apt-get update; apt-get install --yes --no-install-recommends "$@"' sh "${packages[@]}"
	rm -r "$tree/usr/sbin/policy-rc.d" "$tree/etc/systemd/system"
	cp --archive "$from/etc/systemd/system" "$tree/etc/systemd"
}

# The file NAME.packages marks a tree as complete.
mkdir -p "${tree%/*}"
chmod 700 "${tree%/*}"
exec 9>"$tree.lock"
flock 9
if [[ ! -d $tree ]]; then
	rm -f "$tree.packages"
fi
if [[ ! -e $tree.packages || $(<"$tree.packages") != "$suite ${packages[*]}" ]]; then
	"make_$1" >&2
	rm -f "$tree"/var/cache/apt/{archives/*.deb,*.bin} "$tree"/var/lib/apt/lists/*_*
	truncate --size 0 "$tree"/etc/{machine-id,resolv.conf,hosts}
	echo "$suite ${packages[*]}" >"$tree.packages"
fi
echo "$tree"
