#!/bin/sh
# Writes the configuration of a kubeadm control plane on a meta cluster:
#
#   configure.sh [--members=NAME,…] [--linked] FOLDER ENDPOINT ADDRESS1,ADDRESS2,ADDRESS3 ADDRESS
#   configure.sh /etc/metaetcd k8s.example.com:6443 192.0.2.1,192.0.2.2,192.0.2.3 192.0.2.1
#
# ENDPOINT is the API servers' load balancer. The list has the IPv4 addresses of
# all hosts, and ADDRESS is this one's. The files expect to be in /etc/metaetcd:
#
#   metaetcd.yaml   the clusters, the placement rules and the flags of `serve`
#   kubeadm.yaml    for kubeadm's --config
#   stock/          for kubeadm's --patches; with --linked, linked/
#
# The members are ash, birch and cedar unless you name others. The second gets
# the events, those after it the pods, and the first everything else.
#
# Existing files are kept; delete one to replace it. See docs/kubernetes/kubeadm.md.
set -euf
here=$(dirname "$0")

die() {
	echo "configure.sh: $*" >&2
	exit 2
}

members="ash birch cedar" patch=stock
while :; do
	case ${1-} in
	--members=*) members=$(printf '%s' "${1#*=}" | tr , ' ') ;;
	--linked) patch=linked ;;
	-*) die "unknown option $1" ;;
	*) break ;;
	esac
	shift
done
[ $# -eq 4 ] || die "usage: configure.sh [--members=NAME,…] [--linked] FOLDER ENDPOINT ADDRESS1,ADDRESS2,ADDRESS3 ADDRESS"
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

# Each cluster has a port for clients, and the next one for peers.
port=12400 seen=' coordinator ' entries='' first='' events='' pods=''
for name in $members; do
	case $name in [!a-z]* | *[!a-z0-9-]*) die "\"$name\" is no name for a member: use a-z, 0-9 and -" ;; esac
	case $seen in *" $name "*) die "the name $name is taken" ;; esac
	seen="$seen$name " port=$((port + 10))
	entries="$entries  - name: $name\\
    endpoints: [https://$1:$port, https://$2:$port, https://$3:$port]\\
"
	if [ -z "$first" ]; then first=$name; elif [ -z "$events" ]; then events=$name; else pods=${pods:+$pods, }$name; fi
done
[ -n "$first" ] || die "name at least one member"

version=$(kubeadm version --output=short) || die "install kubeadm first"
values="s/@HOST1@/$1/g; s/@HOST2@/$2/g; s/@HOST3@/$3/g; s/@SELF@/$self/g; s/@ENDPOINT@/$endpoint/; s/@VERSION@/$version/
s/@PATCH@/$patch/; s/@FIRST@/$first/; s/@EVENTS@/${events:-$first}/; s/@PODS@/${pods:-$first}/; s|@MEMBERS@|$entries|"
# Only Kubernetes 1.38 and later know the feature gate in stock.yaml.
minor=${version#v1.}
[ "${minor%%.*}" -lt 38 ] || values="$values; /ConsistentGetFromCache/s/# //"

# The Debian package installs an example at the same path.
file=$folder/metaetcd.yaml
if cmp -s "$file" "$here/../systemd/metaetcd.yaml"; then
	rm "$file"
elif [ -e "$file" ]; then
	for host; do
		grep -qF "//$host:" "$file" || die "$file is not for these hosts: it lacks $host. Move it away, or correct it"
	done
fi

render() { # TEMPLATE FILE
	if [ -e "$folder/$2" ]; then
		echo "configure.sh: $folder/$2 exists, and is kept" >&2
		return
	fi
	mkdir -p "$(dirname "$folder/$2")"
	sed "$values" "$here/$1" >"$folder/$2"
}

render metaetcd.yaml metaetcd.yaml
render kubeadm.yaml kubeadm.yaml
render $patch.yaml $patch/kube-apiserver.yaml
