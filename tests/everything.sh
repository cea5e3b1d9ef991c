#!/bin/bash
# `make test`: the checks that every change must pass. Each guarantee is tested once, at the cheapest level;
# `make test-long` has the rest. Steps that this machine cannot run are skipped and listed at the end.
set -uo pipefail
cd "$(dirname "$0")/.."
. tests/steps.sh

# The cases of the released build read JSON with it.
command -v jq >/dev/null || tests/install-packages.sh jq
step check make --no-print-directory check
step client-lints tests/clients/lint.sh
# The etcd that the scripts of conformance run against, too.
if command -v go >/dev/null; then
    step peers make --no-print-directory peers
fi
if [ -z "${PROMETHEUS:-}" ] && prometheus=$(tests/get-prometheus.sh); then
    export PROMETHEUS=$prometheus
fi
# The tests of power loss use some of the harness's tools, too; without them they say what they skip.
jepsen/install-tools.sh || true
# One build for everything: it makes the binary, too, which the Go tests then use.
step tests make --no-print-directory rust-tests
step fuzz fuzz/run smoke
if command -v go >/dev/null; then
    step go-check make --no-print-directory go-check
    step go-helpers make --no-print-directory go-helpers
    step interop make --no-print-directory ORRERY_BIN="$CARGO_TARGET_DIR/debug/orrery" interop
    step manual make --no-print-directory ORRERY_BIN="$CARGO_TARGET_DIR/debug/orrery" manual-test
    step recovery make --no-print-directory ORRERY_BIN="$CARGO_TARGET_DIR/debug/orrery" recovery SEEDS=10
else
    skip "Go lints, clientv3, etcdctl, the manual and the comparison with etcd: Go is not installed"
fi
# What people have: its data, its commands, and members of it beside members of this build.
cases=${CASES:-../shared/cases}
if [ ! -x "$cases/run" ]; then
    skip "compatibility with the released build: CASES names no directory with its cases"
elif ! command -v go >/dev/null; then
    skip "compatibility with the released build: its cases need Go, which is not installed"
else
    step released "$cases/run" "$CARGO_TARGET_DIR/debug/orrery" released
fi
# Members in namespaces and on disks of their own, broken on purpose.
if [ "$(id -u)" = 0 ] && make --no-print-directory jepsen-probe; then
    # Always the same seeds: what a change is judged by.
    step jepsen make --no-print-directory jepsen-smoke SEED=1 SAMPLE=1
else
    skip "the fault tests under jepsen/: they need root, and all that jepsen-probe looks for"
fi

finish 'make test'
