#!/usr/bin/env bash
# Tests backups with real processes and a real S3 server, SeaweedFS. Exits with 3 if a tool cannot be installed.
#
#   tests/backup/run.sh target/debug           loses a cluster, and restores it by the runbook
#   tests/backup/run.sh target/debug Faults    kills processes during backups, and damages objects
#   tests/backup/run.sh target/release Rates   measures backup and restore; SCALE=10 uses ten times the data
#
# The first argument is the folder with the programs. The others select tests of test_backup.py.
set -euo pipefail
PROGRAMS=$(cd "${1:?name the folder with the programs}" && pwd)
shift
cd "$(dirname "${BASH_SOURCE[0]}")"
target=$(cd ../.. && pwd)/target
export PROGRAMS PATH="$PATH:$target/seaweedfs/bin:$target/etcd/usr/bin"

skip() {
  echo "skipped: the tests of backups in object storage need $1"
  exit 3
}

command -v python3 >/dev/null || skip "Python"
command -v "${FULCRUM_ETCD:-etcd}" >/dev/null || skip "etcd"
command -v weed >/dev/null ||
  micromamba create --yes --quiet --prefix "$target/seaweedfs" --channel conda-forge seaweedfs=4 ||
  skip "SeaweedFS: put \`weed\` or \`micromamba\` on the PATH"
exec python3 -B test_backup.py --verbose "${@:-Recovery}"
