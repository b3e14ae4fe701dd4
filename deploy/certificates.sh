#!/bin/sh
# Creates the certificates of a meta cluster: certificates.sh [FOLDER [NAME…]]
#
# FOLDER defaults to pki. The NAMEs are those of the etcd clusters, by default
# coordinator, ash, birch and cedar. One CA signs for the etcd clusters, whose
# only client is metaetcd. A second signs for metaetcd's server and its users.
# Existing files are kept, so you can add a name later. Keep FOLDER/authorities
# offline.
set -eu
umask 077
folder=${1:-pki}
[ $# -eq 0 ] || shift
[ $# -gt 0 ] || set -- coordinator ash birch cedar
mkdir -p "$folder/authorities"

authority() { # NAME
	[ -e "$folder/authorities/$1.crt" ] || openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 3650 -sha256 \
		-subj "/CN=metaetcd $1" -addext "keyUsage=critical,keyCertSign,cRLSign" \
		-keyout "$folder/authorities/$1.key" -out "$folder/authorities/$1.crt" 2>/dev/null
}

certificate() { # FOLDER AUTHORITY NAME USAGE
	[ ! -e "$folder/$1/tls.crt" ] || return 0
	mkdir -p "$folder/$1"
	openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj "/CN=$3" -keyout "$folder/$1/tls.key" -out "$folder/$1/tls.csr" 2>/dev/null
	printf 'basicConstraints=CA:FALSE\nkeyUsage=critical,digitalSignature\nextendedKeyUsage=%s\nsubjectAltName=DNS:%s,DNS:localhost,IP:127.0.0.1\n' "$4" "$3" >"$folder/$1/tls.ext"
	openssl x509 -req -days 365 -sha256 -in "$folder/$1/tls.csr" -extfile "$folder/$1/tls.ext" \
		-CA "$folder/authorities/$2.crt" -CAkey "$folder/authorities/$2.key" -CAcreateserial -out "$folder/$1/tls.crt" 2>/dev/null
	cp "$folder/authorities/$2.crt" "$folder/$1/ca.crt"
	rm "$folder/$1/tls.csr" "$folder/$1/tls.ext"
}

authority clusters
authority users
for name; do
	certificate "$name" clusters "$name" serverAuth
done
certificate metaetcd/clusters clusters metaetcd clientAuth # metaetcd as a client of etcd
certificate metaetcd/users users metaetcd serverAuth       # metaetcd as a server
certificate user users user clientAuth                     # a client of metaetcd
