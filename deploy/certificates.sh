#!/bin/sh
# Creates the certificates of a meta cluster, for a year. `metaetcd certificates`
# does so without openssl, for ten years, and can renew those of this script.
#
#   certificates.sh [FOLDER [NAME[=HOST,…]…]]
#   certificates.sh pki ash-0 10.0.0.2 ash-2=10.0.0.3,ash.example.com metaetcd=10.0.0.9
#
# FOLDER defaults to pki. Each NAME is the host name or IP address of an etcd
# server, by default coordinator, ash, birch and cedar. Its certificate is also
# valid for the HOSTs and for localhost, and serves both clients and peers. The
# NAME metaetcd gives the HOSTs of `metaetcd serve`.
#
# One CA signs for the etcd servers and for metaetcd as their client. A second
# signs for metaetcd's server and its users. Existing certificates are kept, so
# you can add a name later; delete one to replace it. The CAs are beside FOLDER,
# in FOLDER-authorities, unless FOLDER/authorities exists. Keep them offline, and
# bring them back for that.
set -euf
umask 077
folder=${1:-pki}
[ $# -eq 0 ] || shift
[ $# -gt 0 ] || set -- coordinator ash birch cedar

die() {
	echo "certificates.sh: $*" >&2
	exit 2
}

# quietly runs a command, and shows its output only if it fails.
quietly() { output=$("$@" 2>&1) || die "$output"; }

# alt_names NAME[=HOST,…] prints a subjectAltName.
alt_names() {
	for host in $(printf '%s' "$1" | tr '=,' '  '); do
		case $host in
		*[!A-Za-z0-9_.:*-]* | [.-]*) die "\"$host\" is neither a host name nor an IP address" ;;
		*:*:*) printf 'IP:%s,' "$host" ;;
		*:*) die "give \"$host\" without a port" ;;
		*[!0-9.]*) printf 'DNS:%s,' "$host" ;;
		*) printf 'IP:%s,' "$host" ;;
		esac
	done
	echo DNS:localhost,IP:127.0.0.1
}

authority() { # NAME
	[ -e "$authorities/$1.crt" ] || quietly openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes \
		-days 3650 -sha256 -subj "/CN=metaetcd $1" -addext "keyUsage=critical,keyCertSign,cRLSign" \
		-keyout "$authorities/$1.key" -out "$authorities/$1.crt"
}

certificate() { # FOLDER AUTHORITY NAME[=HOST,…] USAGES
	to=$folder/$1 ca=$authorities/$2
	if [ -s "$to/tls.crt" ]; then
		openssl x509 -checkend 2592000 -noout -in "$to/tls.crt" >/dev/null ||
			echo "certificates.sh: $to/tls.crt ends within 30 days: delete it and run this again" >&2
		case $3 in *=*) echo "certificates.sh: $to/tls.crt exists, and keeps its hosts" >&2 ;; esac
		return
	fi
	mkdir -p "$to"
	# A common name has at most 64 characters.
	quietly openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj "$(printf '/CN=%.64s' "${3%%=*}")" \
		-keyout "$to/tls.key" -out "$to/tls.csr"
	printf '%s\n' basicConstraints=CA:FALSE keyUsage=critical,digitalSignature "extendedKeyUsage=$4" \
		"subjectAltName=$(alt_names "$3")" >"$to/tls.ext"
	quietly openssl x509 -req -days 365 -sha256 -in "$to/tls.csr" -extfile "$to/tls.ext" \
		-CA "$ca.crt" -CAkey "$ca.key" -CAcreateserial -out "$to/tls.crt"
	cp "$ca.crt" "$to/ca.crt"
	rm "$to/tls.csr" "$to/tls.ext"
}

serve=metaetcd
for name; do
	case ${name%%=*} in
	'' | *[,[:space:]]* | user | authorities) die "an etcd server cannot be named \"${name%%=*}\"" ;;
	metaetcd) serve=$name ;;
	esac
	alt_names "$name" >/dev/null
done

mkdir -p "$folder"
authorities=$folder/authorities
[ -d "$authorities" ] || authorities=$(CDPATH='' cd -- "$folder" && pwd)-authorities

# A new CA would sign certificates that the existing ones do not trust.
for ca in clusters users; do
	if [ ! -s "$authorities/$ca.crt" ] || [ ! -s "$authorities/$ca.key" ]; then
		signed=$(find "$folder/." -name authorities -prune -o \( -name '*.crt' -o -name '*.pem' \) -print 2>/dev/null || true)
		[ -z "$signed" ] || die "$folder has certificates, but not their CA: bring back $authorities"
	fi
done

mkdir -p "$authorities"
authority clusters
authority users
for name; do
	# An etcd server is a client of its peers.
	[ "${name%%=*}" = metaetcd ] || certificate "${name%%=*}" clusters "$name" serverAuth,clientAuth
done
certificate metaetcd/clusters clusters metaetcd clientAuth # metaetcd as a client of etcd
certificate metaetcd/users users "$serve" serverAuth       # metaetcd as a server
certificate user users user clientAuth                     # a client of metaetcd
