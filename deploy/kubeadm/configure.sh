#!/bin/sh
# Writes the files of one host of a kubeadm control plane on a meta cluster:
#
#   configure.sh FOLDER ENDPOINT ADDRESS1,ADDRESS2,ADDRESS3 ADDRESS
#   configure.sh /etc/metaetcd k8s.example.com:6443 192.0.2.1,192.0.2.2,192.0.2.3 192.0.2.2
#
# ENDPOINT is the API servers' load balancer. The list has the IPv4 addresses of
# all hosts, and ADDRESS is this one's. The files expect to be in /etc/metaetcd:
#
#   metaetcd.yaml   the clusters, the placement rules and the flags of `serve`
#   manifests/      static pods: this host's server of each etcd, and `serve`
#   kubeadm.yaml    for kubeadm's --config
#   stock/, linked/ for kubeadm's --patches
#   kubelet.yaml    for a kubelet that starts the static pods before kubeadm runs
#
# Existing files are kept; delete one to replace it. See docs/kubeadm.md.
set -euf
here=$(dirname "$0")

die() {
	echo "configure.sh: $*" >&2
	exit 2
}

[ $# -eq 4 ] || die "usage: configure.sh FOLDER ENDPOINT ADDRESS1,ADDRESS2,ADDRESS3 ADDRESS"
folder=$1 endpoint=$2 hosts=$(printf '%s' "$3" | tr , ' ') self=$4
case $endpoint in '' | *[!A-Za-z0-9.:-]*) die "give ENDPOINT as HOST or HOST:PORT" ;; esac
for host in $hosts; do
	echo "$host" | grep -Eqx '([0-9]{1,3}\.){3}[0-9]{1,3}' || die "\"$host\" is not an IPv4 address"
done
# shellcheck disable=SC2086 # hosts is a list
set -- $hosts
if [ $# -ne 3 ] || [ "$1" = "$2" ] || [ "$1" = "$3" ] || [ "$2" = "$3" ]; then
	die "give three different addresses"
fi
case $self in "$1" | "$2" | "$3") ;; *) die "\"$self\" is not one of the three addresses" ;; esac
version=$(kubeadm version --output=short) || die "install kubeadm first"
values="s/@HOST1@/$1/g; s/@HOST2@/$2/g; s/@HOST3@/$3/g; s/@SELF@/$self/g; s/@ENDPOINT@/$endpoint/; s/@VERSION@/$version/"

render() { # TEMPLATE FILE [MORE VALUES]
	if [ -e "$folder/$2" ]; then
		echo "configure.sh: $folder/$2 exists, and is kept" >&2
		return
	fi
	mkdir -p "$(dirname "$folder/$2")"
	sed "$values; ${3-}" "$here/$1" >"$folder/$2"
}

# The ports of a cluster share their first four digits: NNNN0 is for clients,
# NNNN1 for peers and NNNN2 for probes and metrics.
for cluster in coordinator:1240 ash:1241 birch:1242 cedar:1243; do
	render etcd.yaml "manifests/metaetcd-${cluster%:*}.yaml" "s/@CLUSTER@/${cluster%:*}/g; s/@PORTS@/${cluster#*:}/g"
done
render serve.yaml manifests/metaetcd-serve.yaml
render stock.yaml stock/kube-apiserver.yaml
render linked.yaml linked/kube-apiserver.yaml
for file in metaetcd.yaml kubeadm.yaml kubelet.yaml; do
	render $file $file
done
