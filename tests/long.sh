#!/bin/bash
# `make test-long`: tests that take too long to run for every change. Each step is a make target.
#
#   long.sh [STEP...]     default: all steps except the optional ones
#
# RESUME=1 leaves out the steps that have passed in full on this commit.
set -uo pipefail
cd "$(dirname "$0")/.." || exit
. tests/steps.sh

rust_steps=(rust-tests-long simulate simulate-witness simulate-gray simulate-joining simulate-bootstrap
    simulate-read-modes simulate-batching fuzz)
go_steps=(web-ui-test etcd-suite interop-older recovery recovery-broken encryption-kills many-leases kubernetes
    advice-test upgrade-test runbook-test jetcd clients suites bench-smoke)
root_steps=(jepsen-smoke memory-limit deb-test systemd-test compose-test compose-up-test compose-kubernetes-test
    helm-test release-test arm64-test reproducible-test)
default=("${rust_steps[@]}" "${go_steps[@]}" "${root_steps[@]}")
optional=(conformance conformance-fuzz golden prometheus-test cluster-tests cluster-tests-etcd fault-rounds
    big-restart jepsen-soak)

# contains WORD LIST...
contains() {
    [[ " ${*:2} " == *" $1 "* ]]
}

[ $# -gt 0 ] || set -- "${default[@]}"
for name; do
    if ! contains "$name" "${default[@]}" "${optional[@]}"; then
        echo "unknown step '$name'; valid steps: ${default[*]} ${optional[*]}" | fold -s -w 100 >&2
        exit 2
    fi
done

make --no-print-directory setup || exit
tests/get-go.sh >/dev/null
if [ -z "${PROMETHEUS:-}" ] && prometheus=$(tests/get-prometheus.sh); then
    export PROMETHEUS=$prometheus
fi
passed_dir=$HOME/.cache/orrery/passed-steps
for name; do
    before=$(clean_commit)
    if [ -n "${RESUME:-}" ] && has_passed "$passed_dir" "$before" "$name"; then
        echo "=== $name has passed on this commit"
        continue
    fi
    case $name in
    fuzz) options=(SECONDS_EACH=60) ;;
    jepsen-smoke) options=(SEED=1) ;;
    *) options=() ;;
    esac
    if contains "$name" "${go_steps[@]}" && ! command -v go >/dev/null; then
        skip "$name: Go is not installed"
    elif contains "$name" "${root_steps[@]}" && [ "$(id -u)" != 0 ]; then
        skip "$name: requires root"
    else
        step "$name" make --no-print-directory "$name" "${options[@]}"
        [ "$(clean_commit)" != "$before" ] || record_pass "$passed_dir" "$before" "$name"
    fi
done

finish 'make test-long'
