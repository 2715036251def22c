#!/usr/bin/env bash
# Starts 3 shard-nodes with a router, and 3 etcd members. Runs go-ycsb against both, and prints a Markdown table.
#
#   tests/bench/ycsb/run.sh PROGRAMS [-duration 12s] [-records 20000] [-threads 64]
#
# PROGRAMS is the folder of Fulcrum's programs, such as target/release. Needs Go, and etcd on the PATH or in
# FULCRUM_ETCD. The data is in TMPDIR, which must be on a real disk. The processes use the 40 ports from PORT on
# (default 17900). Exit code 3 means that a tool is missing.
set -euo pipefail
programs=$(realpath "${1:?name the folder of the programs, such as target/release}")
shift
etcd=$(command -v "${FULCRUM_ETCD:-etcd}") || { echo "error: etcd is missing; install it, or set FULCRUM_ETCD" >&2; exit 3; }
etcd=$(realpath "$etcd")
command -v go >/dev/null || { echo "error: Go is missing; install Go 1.26 or newer" >&2; exit 3; }
port=${PORT:-17900}
cd "$(dirname "${BASH_SOURCE[0]}")"

work=$(mktemp -d)
pids=()
finish() {
  [ $? -eq 0 ] || tail -n 5 "$work"/*.log >&2 || true
  { kill -KILL "${pids[@]}" && wait; } 2>/dev/null || true
  rm -rf "$work"
}
trap finish EXIT
go build -o "$work/ycsb" .

address() { echo "127.0.0.1:$((port + $1))"; }
start() {
  "${@:2}" >"$work/$1.log" 2>&1 &
  pids+=($!)
}
# The arguments are the number of the member, and the cluster. The election timeout of 5 s prevents elections while the
# CPU is saturated.
start_etcd() {
  local client peer
  client=http://$(address $((20 + $1))) peer=http://$(address $((30 + $1)))
  start "etcd-$1" "$etcd" --name "e$1" --data-dir "$work/etcd-$1" --initial-cluster "$2" --election-timeout 5000 \
    --listen-client-urls "$client" --advertise-client-urls "$client" --quota-backend-bytes 8589934592 \
    --listen-peer-urls "$peer" --initial-advertise-peer-urls "$peer" --logger zap --log-level error
}

# Member 0 is Fulcrum's metadata store.
start_etcd 0 "e0=http://$(address 30)"
metadata=(--etcd "http://$(address 20)")
start router "$programs/fulcrum-router" "${metadata[@]}" --listen "$(address 0)" --metrics-listen "$(address 10)"
for n in 1 2 3; do
  start "node-$n" "$programs/fulcrum-shard-node" "${metadata[@]}" --node $n --data-dir "$work/node-$n" \
    --listen "$(address $n)" --metrics-listen "$(address $((10 + n)))"
  start_etcd $n "e1=http://$(address 31),e2=http://$(address 32),e3=http://$(address 33)"
done

waited=0
until [ "$("$programs/fulcrum" --router "$(address 0)" status -v 2>/dev/null | grep -c ' up *$')" -eq 3 ]; do
  ((++waited < 120)) || { echo "error: the shard-nodes did not start" >&2; exit 1; }
  sleep 0.5
done

"$etcd" --version | sed -n 1p >&2
"$work/ycsb" -router "$(address 0)" -etcd "$(address 21),$(address 22),$(address 23)" \
  -workloads "$(go list -m -f '{{.Dir}}' github.com/pingcap/go-ycsb)/workloads" "$@"
