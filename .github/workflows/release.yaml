# Pushing a version tag publishes a release. A manual run is a rehearsal, which publishes nothing and uses no secrets.
# Jobs that build or run third-party code have neither secrets nor write access, and no job uses a cache.
name: Release
on:
  push:
    tags: ["v*"]
  workflow_dispatch:
permissions: {}
env:
  IMAGE: ghcr.io/${{ github.repository }}

jobs:
  preflight:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    # A rehearsal can start from a branch, which has no access to this environment.
    environment: ${{ github.event_name == 'push' && 'release' || '' }}
    permissions: {contents: read, actions: read}
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with: {persist-credentials: false}
      - run: .ci/preflight
        env:
          GH_TOKEN: ${{ github.token }}
      - run: .ci/publish --check-key
        if: github.event_name == 'push'
        env:
          SIGNING_KEY: ${{ secrets.SIGNING_KEY }}

  vet:
    needs: [preflight]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions: {contents: read}
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with: {persist-credentials: false}
      - run: .ci/vet
        env: {ADVISORIES: fetch}

  build:
    needs: [vet]
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    permissions: {contents: read}
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with: {persist-credentials: false}
      - run: .ci/runner free-disk
      - run: .ci/release out
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with: {name: release, path: out, if-no-files-found: error}

  macos:
    needs: [vet]
    runs-on: macos-15
    timeout-minutes: 90
    permissions: {contents: read}
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with: {persist-credentials: false}
      - run: .ci/macos out
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with: {name: macos, path: out, if-no-files-found: error}

  try:
    needs: [build]
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 20
    permissions: {contents: read}
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with: {persist-credentials: false}
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: {name: release, path: out}
      - run: .ci/try-release out

  # A release also rehearses, so that a broken chart is found before the image is public.
  rehearse:
    needs: [try, macos]
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions: {contents: read}
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with: {persist-credentials: false}
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: {name: release, path: out}
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: {name: macos, path: out}
      - run: .ci/publish --rehearse out

  publish:
    needs: [rehearse]
    if: github.event_name == 'push'
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    environment: release
    permissions: {contents: write, packages: write}
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with: {persist-credentials: false}
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: {name: release, path: out}
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: {name: macos, path: out}
      - run: .ci/publish out
        env:
          GH_TOKEN: ${{ github.token }}
          SIGNING_KEY: ${{ secrets.SIGNING_KEY }}
