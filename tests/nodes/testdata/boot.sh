#!/bin/sh
# boot.sh NAME CONFIG-DIR DATA-DIR HOME-DIR gives a new mount and UTS namespace the
# paths of a host that has the package, and keeps the namespaces alive.
set -e
own=/run/machines/$1
hostname "$1"

# /etc is a directory of links into a read-only view of the machine's own.
mkdir -p "$own/machine" "$own/etc/metaetcd"
mount --rbind /etc "$own/machine"
mount -o remount,bind,ro "$own/machine"
printf '%s:x:0:0::/root:/bin/sh\n' root metaetcd >"$own/etc/passwd" # the namespace has one user
echo 'tmpfs /var/lib/metaetcd/ash tmpfs mode=0700' >"$own/etc/fstab" # stands in for a new disk
for path in "$own"/machine/*; do
	[ -e "$own/etc/${path##*/}" ] || ln -s "$path" "$own/etc"
done
mount --bind "$own/etc" /etc

mount -t tmpfs tmpfs /var/lib
mount -t tmpfs tmpfs /var/cache
mkdir /var/lib/metaetcd /var/lib/metaetcd-backup /var/cache/metaetcd-backup
mount --rbind "$2" /etc/metaetcd
mount --rbind "$3" /var/lib/metaetcd
mount --bind "$4" /root
mount -t tmpfs tmpfs /var/tmp # the units have a private one

echo $$ >"$own/pid"
exec sleep infinity
