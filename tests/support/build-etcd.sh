#!/bin/bash
# Compiles a release of etcd with its tools, and prints the path of etcd. It needs Go.
#   FULCRUM_ETCD=$(tests/support/build-etcd.sh 3.7.5) cargo xtask test
# A second argument replaces the folder target/etcd-VERSION.
set -euo pipefail
version=${1:?name a version of etcd, such as 3.7.5}
folder=${2:-$(dirname "$0")/../../target/etcd-$version}
mkdir -p "$folder"
cd "$folder"

# `go install` rejects etcd's modules, because they have replace directives. A missing etcd marks an unfinished build.
if [ ! -x etcd ]; then
    [ -e go.mod ] || go mod init etcd-for-tests
    go get go.etcd.io/etcd/{server,etcdctl,etcdutl}/v3@"v$version"
    go build -o . go.etcd.io/etcd/{etcdctl,etcdutl}/v3
    go build -o etcd go.etcd.io/etcd/server/v3
fi
echo "$PWD/etcd"
