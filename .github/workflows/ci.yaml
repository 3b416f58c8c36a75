name: CI
on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:
permissions: {contents: read}
concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  change:
    name: Every change
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with: {persist-credentials: false}
      - uses: actions/cache@27d5ce7f107fe9357f9df03efb73ab90386fccae # v5.0.5
        with:
          key: change-${{ hashFiles('Cargo.*', 'rust-toolchain.toml', '.cargo/*') }}
          path: |
            ~/.cargo/registry
            target/debug
      - run: .ci/runner free-disk
      - run: .ci/run
      - run: .ci/runner trim-cache

  full:
    name: Slow checks (${{ matrix.group }})
    if: github.event_name != 'pull_request'
    runs-on: ubuntu-24.04
    # Without a cache, a job also builds SPIRE, the simulator or every earlier release.
    timeout-minutes: 150
    strategy:
      fail-fast: false
      matrix:
        # Groups with the same builds share a cache, because a repository has only 10 GB of it.
        include:
          - {group: source, builds: debug}
          - {group: platforms, builds: debug}
          - {group: cluster, builds: release}
          - {group: integrations, builds: release}
          - {group: hosts, builds: release}
          - {group: lifecycle, builds: release}
          - {group: fleet, builds: release}
          - {group: overload, builds: release}
          - {group: faults, builds: simulation}
          - {group: scenarios, builds: simulation}
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
          # The upgrade tests build earlier releases.
          fetch-depth: 0
      - run: .ci/runner free-disk
      - name: Cache compiled dependencies
        uses: actions/cache@27d5ce7f107fe9357f9df03efb73ab90386fccae # v5.0.5
        with:
          key: ${{ matrix.builds }}-${{ hashFiles('Cargo.*', 'rust-toolchain.toml', '.cargo/*') }}
          path: |
            ~/.cargo/registry
            target/debug
            target/release
            target/bugs/target
      - name: Cache earlier releases, SPIRE and Istio
        uses: actions/cache@27d5ce7f107fe9357f9df03efb73ab90386fccae # v5.0.5
        with:
          key: >-
            programs-${{ matrix.group }}-${{ hashFiles('deploy/test/spire/go.sum',
            'chaos-tests/src/counterparts/install.rs', 'chaos-tests/src/real_processes/release.rs') }}
          path: |
            target/tmp/releases/*/mintmark
            target/tmp/spire
            target/tmp/istio-*
      - run: .ci/runner full ${{ matrix.group }}
      - run: .ci/runner trim-cache
