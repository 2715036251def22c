# The checks that take too long for every change, or whose result changes without a commit.
name: nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  planted-bugs-and-searches:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # The test of upgrades builds the previous release from its commit.
          fetch-depth: 0
      - uses: ./.github/actions/setup
        with:
          tools: micromamba
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          cache-dependency-path: "**/go.sum"
      - run: cargo xtask nightly

  newest-etcd:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
        with:
          tools: micromamba
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          cache-dependency-path: "**/go.sum"
      # The other jobs run the etcd of the distribution.
      - run: |
          FULCRUM_ETCD=$(tests/support/build-etcd.sh 3.7.5)
          export FULCRUM_ETCD
          cargo xtask test

  simulation:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        features: ["", "--with zones"]
        part: [0, 1, 2, 3]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      # Each part has its own 1,000 seeds or more of every kind. The output names the command that replays a failed one.
      - run: cargo xtask sim --all-kinds ${{ matrix.features }} --seeds 1000 --start ${{ github.run_number }}${{ matrix.part }}001

  chaos:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        mode: [sync, raft, paxos, async, leaderless]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
        with:
          tools: kubernetes-client=1.34 kubernetes-helm=4 kubernetes-kind=0.31
      # With Go, Porcupine also checks the histories.
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          cache-dependency-path: "**/go.sum"
      # deploy/kind/node-image pins Kubernetes. A missed time limit appears in the summary, and does not fail the job.
      - run: cargo xtask chaos --release --backend kind --scenario all --runs 3 --mode ${{ matrix.mode }} --shared-machine
      - if: ${{ !cancelled() }}
        run: cat target/chaos/kind/${{ matrix.mode }}/report.md >>"$GITHUB_STEP_SUMMARY"
      - if: ${{ !cancelled() }}
        uses: actions/upload-artifact@v5
        with:
          name: chaos-${{ matrix.mode }}
          path: target/chaos/kind
          retention-days: 14

  chaos-local-reads:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          cache-dependency-path: "**/go.sum"
      - run: cargo xtask chaos --release --zones --mode sync --scenario kill-primary,kill-catching-up,pause-long,blackhole,flapping-link,partition-peers,partition-some,one-way,random,split,alter --run-time 60s --runs 5 --shared-machine
      - if: ${{ !cancelled() }}
        run: cat target/chaos/zones/sync/report.md >>"$GITHUB_STEP_SUMMARY"
      - if: ${{ !cancelled() }}
        uses: actions/upload-artifact@v5
        with:
          name: chaos-local-reads
          path: target/chaos/zones
          retention-days: 14

  kind:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
        with:
          tools: kubernetes-client=1.34 kubernetes-helm=4 kubernetes-kind=0.31
      - run: deploy/kind/up.sh
      - run: |
          target/release/fulcrum keyspace create shop
          target/release/fulcrum put shop tea 10
          curl --fail --output /dev/null http://127.0.0.1:7480

  dashboards:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      # The runner has docker, Node.js and Chrome. The command downloads etcd and Prometheus.
      - run: cargo xtask dashboards check --grafana
      - if: ${{ !cancelled() }}
        uses: actions/upload-artifact@v5
        with:
          name: dashboards
          path: target/observe/pictures
          retention-days: 14

  cost:
    runs-on: ubuntu-24.04
    timeout-minutes: 40
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
        with:
          tools: valgrind=3.27
      - run: cargo xtask cost

  # The slow suites of other projects. `cargo xtask clients` runs the fast ones for each change.
  outside-suites:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: Django, LangGraph, nginx and protobuf 5
            # The runner has nginx.
            command: |
              cargo build --locked --bin fulcrum
              clients/python/tests/nightly/run.sh target/debug
          - name: Jest
            command: |
              cargo build --locked --bin fulcrum
              export PATH="$PWD/target/debug:$PATH"
              cd clients/typescript
              npm ci
              npm run test:jest
    name: ${{ matrix.name }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          cache-dependency-path: "**/go.sum"
      - run: ${{ matrix.command }}

  audit:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
        with:
          tools: micromamba
      - run: cargo xtask audit
