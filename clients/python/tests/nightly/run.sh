#!/usr/bin/env bash
# Tests the adapters with Django and LangGraph, the package behind nginx, and all its other tests with protobuf 6.
#
# Usage: clients/python/tests/nightly/run.sh FOLDER [pytest options]
# FOLDER has the program `fulcrum`, for example target/debug. The test with nginx needs `nginx` on the PATH.
set -euo pipefail
programs=$(cd "${1:?name the folder of the program fulcrum}" && pwd)
shift
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
venv=$PWD/../../target/clients/nightly-venv

export PATH=$venv/bin:$programs:$PATH PIP_QUIET=1 PIP_DISABLE_PIP_VERSION_CHECK=1
[ -d "$venv" ] || python3 -m venv "$venv"
pip install --no-compile -r tests/nightly/requirements.txt '.[django,langgraph]'
pytest -rsP -o norecursedirs= tests "$@"
