#!/bin/bash
# What takes too long for every change: `make test-long`, after `make test` and before something is called
# done. It leaves its results in tests/LONG.md, to be committed; a step that is run again replaces its own.
#
#   long.sh [STEP...]     all steps, or only these
set -uo pipefail
cd "$(dirname "$0")/.."
. tests/steps.sh

wanted=("$@")
# A target of make as a step, where it is wanted.
run() {
    local name=$1
    [ "${#wanted[@]}" -eq 0 ] || [[ " ${wanted[*]} " == *" $name "* ]] || return 0
    step "$name" make --no-print-directory "$@"
}

if [ -z "${PROMETHEUS:-}" ] && prometheus=$(tests/get-prometheus.sh); then
    export PROMETHEUS=$prometheus
fi
run rust-tests-long
run simulate
run simulate-witness
run simulate-joining
run fuzz SECONDS_EACH=60
if command -v go >/dev/null; then
    run etcd-suite
    run interop-older
    run recovery
    run recovery-broken
    run many-leases
    run kubernetes
    run jetcd
    run clients
    run suites
    run bench-trial
else
    skip "etcd's, Kubernetes' and jetcd's tests, and the trial of the bench: Go is not installed"
fi
if [ "$(id -u)" = 0 ]; then
    run jepsen-smoke SEED=1
    run deb-test
    run unit-test
    run compose-test
    run compose-up-test
    run compose-kubernetes-test
else
    skip "faults, packages and containers: they need root"
fi

printf '%s\n' "${times[@]}" | sed 's/|/ | /g; s/.*/| & |/' | tests/keep-rows.sh tests/LONG.md
finish 'make test-long'
