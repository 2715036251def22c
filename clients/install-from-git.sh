#!/usr/bin/env bash
# Installs a package from a Git URL into a new project outside the checkout, as its README says, and uses it.
# The repository is a temporary one, with the files of the working tree.
#
# Usage: clients/install-from-git.sh pip | npm | go | cargo [--compile]
# Go and Cargo resolve and fetch all dependencies. With --compile, they also compile them, which takes minutes.
set -euo pipefail
tool=${1:?name the tool: pip, npm, go or cargo}
compile=${2:-}
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
work=$(mktemp -d)
# Go makes the files of its modules read-only.
trap 'chmod -R u+w "$work"; rm -rf "$work"' EXIT

repository=$work/fulcrum.git
url=file://$repository
git init --quiet --bare --initial-branch main "$repository"
snapshot=(git -C "$root" --git-dir "$repository" --work-tree "$root" -c core.compression=0 -c commit.gpgsign=false)
"${snapshot[@]}" add --all
"${snapshot[@]}" -c user.name=test -c user.email=test@fulcrum.example commit --quiet --message 'working tree'
mkdir "$work/app"
cd "$work/app"

case $tool in
pip)
    python3 -m venv --without-pip venv
    pip --python venv/bin/python install --quiet --no-compile "git+$url@main#subdirectory=clients/python"
    venv/bin/python -c 'import fulcrum; fulcrum.connect().close()'
    ;;
npm)
    echo '{}' >package.json
    npm install --loglevel=error --no-audit --no-fund "git+$url#main"
    test -f node_modules/fulcrum-client/clients/typescript/dist/index.d.ts
    node -e "require('fulcrum-client/keyv'); require('fulcrum-client/testing'); require('fulcrum-client').connect()"
    node --input-type=module -e "import { connect } from 'fulcrum-client'; connect()"
    ;;
go)
    # Go accepts only the URL of a host. Git replaces this one by the folder.
    export GOPRIVATE=git.example GIT_CONFIG_COUNT=1
    export GIT_CONFIG_KEY_0=url.$work/.insteadOf GIT_CONFIG_VALUE_0=https://git.example/
    go mod init app
    go mod edit -replace fulcrum.example/fulcrum=git.example/fulcrum.git/clients/go@main
    echo 'package main; import "fulcrum.example/fulcrum"; func main() { fulcrum.New(fulcrum.Config{}) }' >main.go
    # Go keeps its clone in the cache of modules, so the test has its own. The user's cache serves the dependencies.
    GOPROXY=file://$(go env GOMODCACHE)/cache/download,$(go env GOPROXY)
    export GOPROXY GOMODCACHE=$work/modules
    go mod tidy
    go list -deps . | grep --line-regexp fulcrum.example/fulcrum/fulcrumpb
    [ -z "$compile" ] || go run .
    ;;
cargo)
    cargo init --quiet --vcs none
    cargo add --quiet --git "$url" --branch main fulcrum-client
    echo 'fn main() { let _ = fulcrum_client::Client::new(fulcrum_client::Config::from_env()); }' >src/main.rs
    cargo fetch --quiet --target host-tuple
    cargo tree --offline --depth 1 | grep --fixed-strings "$url"
    [ -z "$compile" ] || cargo check --quiet
    ;;
*)
    echo "unknown tool '$tool'; use pip, npm, go or cargo" >&2
    exit 2
    ;;
esac
echo "$tool has installed the package from the Git URL"
