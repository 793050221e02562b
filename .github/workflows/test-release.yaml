name: test-release
on:
  schedule:
    - cron: "17 2 * * 6"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  test:
    runs-on: ubuntu-24.04
    container:
      image: rust:1.95-bookworm
      options: --privileged --init
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        # RELEASE_PARTS of scripts/tests.mk. A test of podium-tidy compares the two lists.
        part:
          - unit
          - build
          - boot
          - install
          - workloads
          - native
          - seeds
          - long-boot
          - long-install
          - long-guide
          - long-faults
          - long-mirror
          - long-recovery
          - long-remedies
          - long-other
          - long-unit
          - long-traffic
          - long-seeds
          - planted
          - differential
          - upgrade-536b37a4
          - upgrade-904f1129
          - suite-autoscaling
          - suite-bare-metal
          - suite-boot-assessment
          - suite-clients
          - suite-dashboard
          - suite-diagnostics
          - suite-docs
          - suite-extensions
          - suite-failed-upgrades
          - suite-isolation
          - suite-libvirt
          - suite-life
          - suite-node-replacement
          - suite-operations
          - suite-operators
          - suite-planned-work
          - suite-replicated-volumes
          - suite-rolling-upgrade
          - suite-shapes
          - suite-stack
          - suite-traffic
          - suite-tutorials
          - suite-upgrade-power-loss
          - suite-volume-failover
          - suite-volume-snapshots
          - suite-volumes
          - arm64
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup component add clippy rustfmt
      - if: matrix.part == 'arm64'
        run: dpkg --add-architecture arm64 && rustup target add aarch64-unknown-linux-gnu
      - run: make test-release PARTS="$PART"
        env:
          PART: ${{ matrix.part }}
