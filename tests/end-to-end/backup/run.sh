#!/usr/bin/env bash
# Tests backups with real processes and real S3 servers. Exits with 3 if a tool cannot be installed.
#
#   tests/end-to-end/backup/run.sh target/debug           follows the guides on recovery; tries other servers
#   tests/end-to-end/backup/run.sh target/debug Faults    kills processes during backups, and damages objects
#   tests/end-to-end/backup/run.sh target/debug ContinuousFaults  outages and gaps of a continuous backup; 6 minutes
#   tests/end-to-end/backup/run.sh target/release Rates   measures backup and restore; SCALE=10 uses ten times the data
#
# The first argument is the folder with the programs. The others select tests of test_backup.py.
set -euo pipefail
PROGRAMS=$(cd "${1:?name the folder with the programs}" && pwd)
shift
cd "$(dirname "${BASH_SOURCE[0]}")"
target=$(cd ../../.. && pwd)/target
export PROGRAMS PATH="$PATH:$target/s3-servers/bin:$target/etcd/usr/bin"

skip() {
  echo "skipped: the tests of backups in object storage need $1"
  exit 3
}

command -v python3 >/dev/null || skip "Python"
command -v curl >/dev/null || skip "curl"
command -v "${FULCRUM_ETCD:-etcd}" >/dev/null || skip "etcd"
hash weed minio rclone 2>/dev/null ||
  micromamba create --yes --quiet --prefix "$target/s3-servers" --channel conda-forge seaweedfs=4 minio-server rclone ||
  skip "SeaweedFS, MinIO and rclone: put them or \`micromamba\` on the PATH"
[ $# -gt 0 ] || set -- Recovery PointInTime OtherServers
exec python3 -B test_backup.py --verbose "$@"
