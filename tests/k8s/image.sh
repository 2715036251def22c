#!/bin/bash
# Writes an image archive without Docker: image.sh NAME:TAG PROGRAM... >FILE
# The image has these programs of this machine, a shell with common tools, and their libraries.
set -euo pipefail
name=$1 folder=$(mktemp -d) && shift
trap 'rm -rf "$folder"' EXIT
mapfile -t tools < <(type -P sh bash awk cat cp cut date env grep head ls mkdir mv rm sed seq sleep sort tail timeout tr wc)
mkdir -p "$folder"/root/{bin,tmp} && cp -L "$@" "${tools[@]}" "$folder/root/bin"
cd "$folder"
{ ldd root/bin/* 2>/dev/null || true; } | grep -oP '\s\K/\S+(?= \()' | sort -u | xargs cp -L --parents -t root
# Without the cache, the loader misses a library outside the default folders.
cp --parents /etc/ld.so.cache root
tar -C root --mode a+rX -cf layer.tar .
cat >config.json <<END
{"architecture": "$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/')", "os": "linux",
 "config": {"User": "10001:10001", "Env": ["PATH=/bin"], "Cmd": ["sleep", "infinity"]},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$(openssl dgst -sha256 -r layer.tar | cut -c-64)"]}}
END
echo "[{\"Config\": \"config.json\", \"RepoTags\": [\"$name\"], \"Layers\": [\"layer.tar\"]}]" >manifest.json
tar -c manifest.json config.json layer.tar
