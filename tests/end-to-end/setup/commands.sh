#!/usr/bin/env bash
# Replaces the commands that need or describe another machine. The test links each name below to this file.
# A machine is the folder $MACHINES/HOST. Within `ssh`, $ROOT is that folder.
set -euo pipefail
case "${0##*/}" in
scp)
  target=${*: -1}
  host=${target#root@}
  root=$MACHINES/${host%:}
  rm -rf "$root/root"
  mkdir -p "$root/root" "$root/etc/systemd/system" "$root/var/lib/fulcrum"
  cp "${@:1:$#-1}" "$root/root"
  # The machines share the file system, the user and 127.0.0.1.
  find "$root/root" -type f -exec sed -i -E \
    "s#/(etc|var/lib)/#$root&#g; s#-g fulcrum##; s#127.0.0.1:#$host#" {} +
  ;;
ssh)
  export ROOT=$MACHINES/${1#root@}
  cd "$ROOT/root"
  exec sh -c "$2"
  ;;
systemctl)
  # The test starts the units that this file names.
  if [ "$1" = restart ]; then echo "${@:2}" >"$ROOT/units"; fi
  [ "$1" != is-active ]
  ;;
apt-get) ;;
nproc) echo "${CORES:-4}" ;;
getconf) if [ "$1" = PAGESIZE ]; then echo 4096; else echo $((${MEMORY_GIB:-8} << 18)); fi ;;
esac
