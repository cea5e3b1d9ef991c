#!/bin/bash
# `make test`: the checks that every change must pass. Each guarantee is tested once, at the cheapest level;
# `make test-long` has the rest. Steps that this machine cannot run are skipped and listed at the end.
set -uo pipefail
cd "$(dirname "$0")/.." || exit
. tests/steps.sh

make=(make --no-print-directory)
# Cargo replaces its binary whenever it runs.
server=$reports/orrery
cases=${CASES:-../shared/cases}

tests/get-go.sh >/dev/null && has_go=true || has_go=false

# A step that needs Go, or the etcd that Go builds.
go_step() {
    if $has_go; then step "$@"; else skip "$1: Go cannot be installed"; fi
}

build() {
    cargo test --no-run --workspace && cp "$CARGO_TARGET_DIR/debug/orrery" "$server"
}

# The script names dependencies, and otherwise runs only at the end of a release build.
sbom() {
    deploy/release/sbom.sh "$server" "$(tests/interop/build-peers.sh)/etcdctl" >/dev/null
}

lints() {
    step check nice -n 19 "${make[@]}" check
    step client-lints nice -n 19 tests/clients/lint.sh
    go_step go-check nice -n 19 "${make[@]}" go-check
    if command -v dpkg-query >/dev/null; then go_step sbom sbom; else skip "sbom: needs dpkg"; fi
    go_step reports tests/steps-test.sh
    step fuzz-build nice -n 19 fuzz/run smoke-build
}

# These do not run cargo, so they need not wait for the lints' lock on the build directory.
client_tests() {
    go_step go-helpers "${make[@]}" ORRERY_BIN="$server" go-helpers
    go_step interop "${make[@]}" ORRERY_BIN="$server" interop
    go_step manual "${make[@]}" ORRERY_BIN="$server" manual-test
    go_step formats "${make[@]}" ORRERY_BIN="$server" formats-test
    # What people have: its commands, and members of it beside members of this build.
    if [ -x "$cases/run" ]; then
        go_step released "$cases/run" "$server" released
    else
        skip "compatibility with the released build: CASES names no directory with its cases"
    fi
}

go_step peers "${make[@]}" peers
if [ -z "${PROMETHEUS:-}" ] && prometheus=$(tests/get-prometheus.sh); then
    export PROMETHEUS=$prometheus
fi
# The tests of power loss use some of the harness's tools, too; without them they say what they skip.
jepsen/install-tools.sh || true
step build build
step tests "${make[@]}" rust-tests

# The client tests mostly wait, so the lints use the idle CPU time. Unlike a background job, a pipeline ends on Ctrl-C.
{ lints >"$reports/lints.out" 2>&1; } | client_tests
cat "$reports/lints.out"

step fuzz fuzz/run smoke
go_step recovery "${make[@]}" ORRERY_BIN="$server" recovery SEEDS=10
# Members in namespaces and on disks of their own, broken on purpose.
if [ "$(id -u)" = 0 ] && "${make[@]}" jepsen-probe; then
    # Always the same seeds: what a change is judged by.
    step jepsen "${make[@]}" jepsen-smoke SEED=1 SAMPLE=1
else
    skip "the fault tests under jepsen/: they need root, and all that jepsen-probe looks for"
fi

finish 'make test'
