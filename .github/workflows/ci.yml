# The checks that every change must pass. The workflow `release` also runs them for a tag.
name: ci

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  checks:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # `cargo xtask verify` and `cargo xtask lint` read the commits of the releases.
          fetch-depth: 0
      - uses: ./.github/actions/setup
        with:
          tools: actionlint micromamba kubernetes-client=1.34 kubernetes-helm=4 valkey-server
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          cache-dependency-path: "**/go.sum"
      - run: cargo xtask workflows
      # The tests of full disks mount file systems in user namespaces, which Ubuntu restricts.
      - run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - run: .ci/run
        env:
          # `cargo xtask k8s test` needs root on Debian 12. The workflow `nightly` installs the chart.
          CI_MAY_SKIP: k8s
      - run: cargo xtask test simulation
      - uses: actions/upload-artifact@v5
        with:
          name: site
          path: target/site/book
          include-hidden-files: true

  macos:
    runs-on: macos-15
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: cargo build --locked
      - run: cargo demo
      - run: cargo test --locked --package fulcrum-cli --package fulcrum-client
