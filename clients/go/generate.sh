#!/bin/sh
# Generates the package fulcrumpb from common/proto. With `--check`, fails if the committed files differ instead.
# Needs Go, and npm or buf.
set -eu
cd "$(dirname "$0")"
out=$(mktemp -d)
trap 'rm -rf "$out"' EXIT

buf=buf
command -v buf >/dev/null ||
  buf="npx --yes @bufbuild/buf@$(sed -n 's/.*"@bufbuild\/buf": "\(.*\)".*/\1/p' ../../tests/end-to-end/interop/package.json)"

go build -o "$out/plugin" google.golang.org/protobuf/cmd/protoc-gen-go
plugin='{"local": "'$out'/plugin", "out": ".", "opt": "module=fulcrum.example/fulcrum"}'
$buf generate ../../common/proto --path ../../common/proto/fulcrum/v1 --output "$out" \
  --template '{"version": "v2", "plugins": ['"$plugin"']}'

if [ "${1:-}" != --check ]; then
  rm -rf fulcrumpb
  cp -R "$out/fulcrumpb" fulcrumpb
elif ! diff -rq "$out/fulcrumpb" fulcrumpb; then
  echo "error: clients/go/fulcrumpb does not match common/proto; run clients/go/generate.sh" >&2
  exit 1
fi
