#!/bin/bash
# What tenants get beside one that wants too much: `make throughput-targets`. Nothing else should run meanwhile.
# Exit status 1: a target is missed.
#
#   targets.sh SERVER ETCD [ROW...]
#
#   tenants     three tenants and an admin, and a budget that changes (5 minutes)
#   api-server  a real control plane as the noisy one (3 minutes)
#   cost        puts and gets without budgets, against the build that BEFORE names (12 minutes; ROUNDS=15)
#   counted     the same in instructions, which needs valgrind (4 minutes)
set -euo pipefail
cd "$(dirname "$0")/../.."

table=benches/throughput/RESULTS.md
. benches/rows.sh
server=$(realpath "$1") etcd=$(realpath "$2")
rows=("${@:3}")
[ ${#rows[@]} -gt 0 ] || rows=(tenants api-server cost counted)

cost() {
    local before=${BEFORE:?it names the binary of a commit without budgets} figures
    figures=$(make --no-print-directory bench ORRERY_BIN="$server" ETCD="$before" ROWS=put,get ROUNDS="${ROUNDS:-15}")
    echo "$figures" >&2
    ratio() { awk -F ' *[|] *' -v name="$1" '$2 == name { print $5 }' <<<"$figures"; }
    row 'puts a second without budgets, against the build before' "$(ratio 'per second')" '>=' 0.98 ''
    row 'linearizable gets, the same' "$(ratio 'linearizable: per second')" '>=' 0.98 ''
}

counted() {
    command -v valgrind >/dev/null || { echo 'SKIPPED counted: valgrind is not installed'; return; }
    local before=${BEFORE:?it names the binary of a commit without budgets} peers figures
    peers=$(tests/interop/build-peers.sh benchmark)
    figures=$(benches/throughput/instructions.sh "$before" "$peers/benchmark")
    figures+=" $(benches/throughput/instructions.sh "$server" "$peers/benchmark")"
    echo "Instructions of a put and of a get, before and now: $figures" >&2
    ratio() { awk -v at="$1" '{ printf "%.3f", $at / $(at + 2) }' <<<"$figures"; }
    row 'puts for as many instructions, against the build before' "$(ratio 1)" '>=' 0.98 ''
    row 'gets for as many instructions' "$(ratio 2)" '>=' 0.98 ''
}

for name in "${rows[@]}"; do
    case $name in
    cost | counted) "$name" ;;
    *) rows_of throughput -server "$server" -etcd "$etcd" "$name" ;;
    esac
done
exit "$missed"
