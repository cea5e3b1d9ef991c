# Runs `make test` and `make test-system` for pull requests and the main branch, and for the release workflow.
name: test

on:
  pull_request:
  push:
    branches: [main]
  workflow_call:

permissions:
  contents: read

concurrency:
  group: test-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version-file: tests/go.mod
          cache: false
      # Supplies the prebuilt RocksDB and test tools.
      - uses: mamba-org/setup-micromamba@v2
      - name: Free disk space for the build
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      # Without root, as a contributor runs it. The runner sets CI=true, so an unexpected skip fails.
      - name: Core tests
        run: make test
      # The tests of full disks and power loss need root.
      - name: System tests
        if: ${{ !cancelled() }}
        run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" make test-system
