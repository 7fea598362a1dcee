name: CI

on:
  pull_request:
  push:
    branches: [main]

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-go@v5
        with:
          go-version-file: tests/cluster/programs/go.mod
          cache: false
      - run: .github/toolchain
      - uses: actions/cache@v4
        with:
          path: |
            ~/.cache/postroad
            ~/.cargo/registry
          key: ci-${{ hashFiles('Cargo.lock', 'Cargo.toml', 'tests/cluster/programs/go.sum', 'tests/release/tools') }}
          restore-keys: ci-
      # The Kubernetes suite needs root.
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" .ci/run
        env:
          POSTROAD_TURN: ${{ github.run_number }}
      - name: Let the cache action read what root wrote
        run: sudo chown -R "$USER" ~/.cache/postroad ~/.cargo/registry

  macos:
    runs-on: macos-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: .github/toolchain
      - run: tests/release/client
