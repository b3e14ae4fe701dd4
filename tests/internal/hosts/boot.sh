#!/usr/bin/env bash
# boot.sh ROOT PROGRAM... is process 1 of a host's new namespaces. It mounts what
# systemd expects of a container, and runs a program in ROOT.
set -euo pipefail
cd "$1"
shift

mount --bind /etc/hosts etc/hosts
mount -t proc proc proc
mount --bind proc/sys/net proc/sys/net # stays writable, since the host has its own network
mount --rbind proc/sys proc/sys
mount -o remount,bind,ro proc/sys
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup

mount -t tmpfs -o mode=755 tmpfs dev
cp --archive /dev/{null,zero,full,random,urandom,tty} dev
mkdir dev/pts
mount -t devpts -o newinstance,ptmxmode=666,mode=620,gid=5 devpts dev/pts
ln -s pts/ptmx dev/ptmx

pivot_root . mnt
PATH=/usr/sbin:/usr/bin
umount --lazy /mnt
mount --make-rshared /
exec "$@"
