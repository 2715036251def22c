#!/bin/sh
# Writes the files of `fulcrum dev --tls FOLDER` for the tests of the packages. Needs OpenSSL 3.
# `ca.pem` has only an intermediate authority, and the router's certificate also names the address `::1`.
set -eu
cd "${1:?usage: certificates.sh FOLDER}"
umask 077

issue() {
    name=$1
    shift
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -days 2 -subj "/CN=$name" \
        -keyout "$name.key" -out "$name.pem" "$@"
}

issue_leaf() {
    issue "$1" -CA ca.pem -CAkey ca.key -addext basicConstraints=CA:FALSE \
        -addext extendedKeyUsage=serverAuth,clientAuth -addext "subjectAltName=$2"
}

issue root -addext keyUsage=keyCertSign
issue ca -CA root.pem -CAkey root.key -addext keyUsage=keyCertSign
issue_leaf service DNS:fulcrum-service,DNS:localhost,IP:127.0.0.1,IP:::1
issue_leaf client DNS:client
