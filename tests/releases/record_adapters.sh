#!/usr/bin/env bash
# Freezes the records that the packages of a release write through their adapters, tuple keys and JSON codecs.
# The tests of the Python and TypeScript packages read the records of every release.
#
# Usage: tests/releases/record_adapters.sh VERSION COMMIT
# It needs `fulcrum` on the PATH, Python and Node, and writes tests/releases/VERSION/adapters.
set -euo pipefail
version=${1:?name the version of the release}
commit=${2:?name the commit of the release}
releases=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
out=$releases/$version/adapters
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

git -C "$releases/../.." archive "$commit" clients common/proto | tar -x -C "$work"
mkdir -p "$out"
cd "$work"

python3 -m venv venv
venv/bin/pip install --quiet --no-compile ./clients/python django langgraph pytest
venv/bin/python -W 'ignore:Cache key' "$releases/record_adapters.py" | gzip --no-name >python.json.gz

echo '{}' >package.json
npm install --silent --install-links ./clients/typescript keyv5@npm:keyv@5 keyv6@npm:keyv@6
cp "$releases/record_adapters.mjs" .
node record_adapters.mjs | gzip --no-name >typescript.json.gz

mv python.json.gz typescript.json.gz "$out"
