#!/bin/bash
# Rate limit benchmarks: `make bench SUITE=rate-limits`. Run on an idle machine.
# Exits with status 1 if a target is missed.
#
#   rate-limits.sh SERVER ETCD [ROW...]
#
#   tenants     three tenants and an admin, and a budget that changes (13 minutes)
#   api-server  a real control plane as the noisy tenant (3 minutes)
#   prices      CPU time for a request unit in random requests (2 minutes; SEED=1)
#   cost        puts and gets without rate limits, relative to the binary in BASELINE (5 minutes; only if named)
set -euo pipefail
cd "$(dirname "$0")/.."

table=benches/results/rate-limits.md
. benches/rows.sh
server=$(realpath "$1") etcd=$(realpath "$2")
rows=("${@:3}")
[ ${#rows[@]} -gt 0 ] || rows=(tenants api-server prices)

cost() {
    local before
    before=$(realpath "${BASELINE:?the cost scenario needs a binary to compare with}")
    rows_of ratelimit -server "$server" -before "$before" cost
}

for name in "${rows[@]}"; do
    case $name in
    cost) cost ;;
    *) rows_of ratelimit -server "$server" -etcd "$etcd" -seed "${SEED:-1}" "$name" ;;
    esac
done
exit "$missed"
