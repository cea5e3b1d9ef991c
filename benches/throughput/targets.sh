#!/bin/bash
# What tenants get beside one that wants too much: `make throughput-targets`. Nothing else should run meanwhile.
# Exit status 1: a target is missed.
#
#   targets.sh SERVER ETCD [ROW...]
#
#   tenants     three tenants and an admin, and a budget that changes (13 minutes)
#   api-server  a real control plane as the noisy one (3 minutes)
#   prices      CPU time for a request unit in random requests (2 minutes; SEED=1)
#   cost        puts and gets without budgets, against the build that BEFORE names (5 minutes)
set -euo pipefail
cd "$(dirname "$0")/../.."

table=benches/throughput/RESULTS.md
. benches/rows.sh
server=$(realpath "$1") etcd=$(realpath "$2")
rows=("${@:3}")
[ ${#rows[@]} -gt 0 ] || rows=(tenants api-server prices cost)

cost() {
    local before
    before=$(realpath "${BEFORE:?it names the binary of an earlier build}")
    rows_of throughput -server "$server" -before "$before" cost
}

for name in "${rows[@]}"; do
    case $name in
    cost) cost ;;
    *) rows_of throughput -server "$server" -etcd "$etcd" -seed "${SEED:-1}" "$name" ;;
    esac
done
exit "$missed"
