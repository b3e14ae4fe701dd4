#!/bin/sh
# Starts or restarts this host's metaetcd node as a static pod:
#
#   start.sh [--image=IMAGE] [--no-serve] [--backup=DIRECTORY|s3://BUCKET/PREFIX] ADDRESS [FLAGS OF THE KUBELET]
#
# ADDRESS is this host's in /etc/metaetcd/metaetcd.yaml. IMAGE defaults to the
# one that `make image` builds for the version of the command. --backup also
# installs the pod of the continuous backup. --no-serve leaves the members empty
# for an import.
#
# kubeadm wants its etcd running before it starts the kubelet. On a host that has
# not joined, the script therefore runs a kubelet until the pod is up. After a
# restart, it waits until this host's servers are back, so that you can continue with
# the next host. See docs/kubernetes/kubeadm.md.
set -eu
here=$(dirname "$0") manifests=/etc/kubernetes/manifests

die() {
	echo "start.sh: $*" >&2
	exit 2
}

image='' to='' serve=true
while :; do
	case ${1-} in
	--image=*) image=${1#*=} ;;
	--no-serve) serve=false ;;
	--backup=*) to=${1#*=} ;;
	'' | -*) die "usage: start.sh [--image=IMAGE] [--no-serve] [--backup=DIRECTORY|s3://BUCKET/PREFIX] ADDRESS [FLAGS OF THE KUBELET]" ;;
	*) break ;;
	esac
	shift
done
self=$1
shift
# A tag cannot have a plus sign.
[ -n "$image" ] || image=localhost/metaetcd:$(metaetcd version | sed -n '1s/.* //p' | sed 's|(devel)|latest|' | tr + _)
case $self in *[!0-9.]*) die "\"$self\" is not an IPv4 address" ;; esac
case $image in *: | *[!A-Za-z0-9_.:/@-]*) die "\"$image\" is not an image: give one with --image" ;; esac
case $to in
*[!A-Za-z0-9_.:/-]*) die "--backup may have only letters, digits and _.:/-" ;;
s3://?*) directory=/var/tmp ;;
/*) directory=$to && { [ -d "$to" ] || die "$to is not a directory"; } ;;
?*) die "--backup takes an absolute path, or s3://BUCKET/PREFIX" ;;
esac
grep -qF "//$self:" /etc/metaetcd/metaetcd.yaml || die "/etc/metaetcd/metaetcd.yaml does not name $self"
command -v curl >/dev/null || die "install curl first"

install_pod() { # TEMPLATE NAME
	# The kubelet ignores a name that begins with a dot, and so reads no partial file.
	sed "s|@SELF@|$self|; s|@IMAGE@|$image|; s|@SERVE@|$serve|; s|@TO@|$to|; s|@DIRECTORY@|${directory-}|" "$here/$1" >"$manifests/.$2"
	mv "$manifests/.$2" "$manifests/$2"
}

passes() { curl --silent --fail --noproxy '*' --max-time 5 --output /dev/null "$@"; }
stopped() { ! passes "http://$self:23793/livez" && ! passes http://127.0.0.1:23792/livez; }

await() { # WHAT COMMAND…
	what=$1 deadline=$(($(date +%s) + 600))
	shift
	echo "start.sh: waiting until $what" >&2
	until "$@"; do
		[ -z "$kubelet" ] || kill -0 "$kubelet" 2>/dev/null || die "the kubelet has exited: read $log"
		[ "$(date +%s)" -lt "$deadline" ] || die "gave up: read /var/log/pods/kube-system_metaetcd-*/*/*.log"
		sleep 1
	done
}

mkdir -p "$manifests"
[ -d /var/lib/metaetcd ] || install -d -m 0700 /var/lib/metaetcd
# The coordinator's data is in memory, and outlives the pod.
mountpoint -q /var/lib/metaetcd/coordinator || systemctl enable --now var-lib-metaetcd-coordinator.mount ||
	die "install the package, or mount a tmpfs at /var/lib/metaetcd/coordinator at each boot"
kubelet='' log=/var/log/metaetcd-kubelet.log
if [ ! -e /etc/kubernetes/kubelet.conf ]; then
	kubelet --config="$here/kubelet.yaml" "$@" >"$log" 2>&1 &
	kubelet=$!
	trap 'kill $kubelet 2>/dev/null && wait $kubelet || true' EXIT
	trap 'exit 1' HUP INT TERM
fi

# Release 0.4 had a pod for each server, and one for `serve`. The node adopts their data.
goal=livez
for file in "$manifests"/metaetcd*.yaml; do
	if [ -e "$file" ] && [ "$file" != "$manifests/metaetcd-backup.yaml" ]; then
		rm "$file"
		goal=readyz
	fi
done
await "no earlier pod runs" stopped
install_pod node.yaml metaetcd.yaml
[ -z "$to" ] || install_pod backup.yaml metaetcd-backup.yaml
# Without the pod, this host's API server has no store. A kubelet that has begun to delete the
# pod's mirror there waits and retries, and can overlook the new manifest for minutes.
if [ -z "$kubelet" ] && ! passes --retry 15 --retry-delay 1 --retry-connrefused "http://$self:23793/livez"; then
	echo "start.sh: the pod has not started yet: restarting the kubelet, which leaves containers running" >&2
	systemctl restart kubelet
fi
await "http://$self:23793/$goal passes" passes "http://$self:23793/$goal"
