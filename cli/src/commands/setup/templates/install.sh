#!/bin/sh
# Installs this folder on @HOST@ and starts the services. Run it as root.
# Later runs replace only the certificates, because settings and secrets may have changed on the machine.
# With --certificates, it installs only those, for a cluster that runs already.
set -eu
cd "$(dirname "$0")"

fail() {
  echo "error: $1; nothing was installed" >&2
  exit 1
}

# Copies files to /etc/fulcrum. The services can read them, and never see a partial file.
install_files() {
  for file in "$@"; do
    install -g fulcrum -m 640 "$file" "/etc/fulcrum/$file.new"
  done
  for file in "$@"; do
    mv "/etc/fulcrum/$file.new" "/etc/fulcrum/$file"
  done
}

# Prints a note if another number of shard-nodes suits this machine. docs/guides/capacity.md explains the rule.
recommend_nodes() {
  cores=$(nproc)
  memory_mib=$(($(getconf _PHYS_PAGES) / 1024 * $(getconf PAGESIZE) / 1024))
  # --nodes-per-machine accepts at most 48.
  nodes=48
  for limit in $((cores - 2)) $((cores * 3 / 4)) $((memory_mib / 1344)); do
    [ "$limit" -ge "$nodes" ] || nodes=$limit
  done
  [ "$nodes" -ge 1 ] || nodes=1
  [ "$nodes" -ne @NODES_PER_MACHINE@ ] || return 0

  echo "note: nodes_per_machine is @NODES_PER_MACHINE@, but $nodes suits $cores cores and $memory_mib MiB of memory;" \
    "to change it, see 'Several nodes per machine' in docs/guides/operations.md"
}

if [ -e /etc/fulcrum/machine ]; then
  [ "$(cat /etc/fulcrum/machine)" = @HOST@ ] || fail "this folder is for @HOST@, not for $(cat /etc/fulcrum/machine)"
  # The old and the new file must share an authority. The first line of a certificate has its unique serial number.
  for file in tls/ca.pem tls/etcd-ca.pem; do
    sed -n '/-BEGIN/{n;p;}' "$file" | grep -qFf - "/etc/fulcrum/$file" ||
      fail "$file is for another cluster, or has a replaced authority"
  done
  install_files tls/*
  echo "replaced the certificates of @HOST@"
  exit
fi

command -v fulcrum-shard-node >/dev/null || fail "install the package of Fulcrum first"
if [ "${1:-}" = --certificates ]; then
  install -d -g fulcrum -m 750 /etc/fulcrum/tls
  install_files tls/*
  echo @HOST@ >/etc/fulcrum/machine
  echo "installed the certificates of @HOST@"
  exit
fi

[ ! -e /var/lib/fulcrum/shard-node ] || fail "/var/lib/fulcrum has the data of a node that was set up in another way"
if [ -e etcd.yaml ]; then
  command -v etcd >/dev/null || fail "install etcd first"
  if systemctl is-active --quiet etcd; then
    fail "the service etcd occupies port 2379; if no application needs it, run: systemctl mask --now etcd"
  fi
fi

install -d -g fulcrum -m 750 /etc/fulcrum /etc/fulcrum/tls
install_files tls/* internal-secret root-hash router.toml shard-node.toml
if [ -e etcd.yaml ]; then
  install_files etcd.yaml
  install -m 644 fulcrum-etcd.service /etc/systemd/system
fi
systemctl enable @UNITS@

# This file marks the installation as complete.
echo @HOST@ >/etc/fulcrum/machine
systemctl restart @UNITS@
echo "started on @HOST@: @UNITS@"
recommend_nodes
