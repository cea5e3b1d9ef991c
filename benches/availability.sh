#!/bin/bash
# Availability benchmarks: `make bench SUITE=availability`. Run on an idle machine.
# Exits with status 1 if a target is missed.
#
#   availability.sh [ROW...]     default: the rows that have no result for this commit
#
#   start, switch, kill, isolate, reads, members, restarts, faults, drill
#                the scenarios of benches/regions (QUICK=1 shortens them and saves nothing)
#   stability    leader changes on a lossy network (MINUTES=60)
set -euo pipefail
cd "$(dirname "$0")/.."

table=benches/results/stability.md
. benches/rows.sh
work=$(mktemp -d -t orrery-availability-XXXXXX)
trap 'rm -rf "$work"' EXIT

regions() {
    make --no-print-directory bench-regions ROWS="$1" | tee "$work/regions" || missed=1
    ! grep -q '^  MISSED ' "$work/regions" || missed=1
}

# Uses 10-minute runs, like the soak test, because the checkers hold a run's whole history in memory.
stability() {
    local minutes=${MINUTES:-60} left lost changed=0
    make --no-print-directory jepsen-build >&2
    for ((left = minutes; left > 0; left -= 10)); do
        # A violation is reported through the count below.
        "$CARGO_TARGET_DIR/debug/jepsen" run --nemesis rough --seconds "$((60 * (left < 10 ? left : 10)))" \
            --seed "$left" --out "$work/stability-$left" >&2 || true
        lost=$(sed -n 's/^  "leaders_lost": \([0-9]*\),$/\1/p' "$work/stability-$left/cell.json")
        changed=$((changed + ${lost:?the run has left no figure}))
    done
    row "leader changes in $minutes min of jitter, loss and load" "$changed" '<=' 0 ''
}

all=(start switch kill isolate reads members restarts faults drill stability)
for name; do
    [[ " ${all[*]} " == *" $name "* ]] || { echo "unknown row '$name'; valid rows: ${all[*]}" >&2; exit 2; }
done
if [ $# = 0 ]; then
    regions ''
    commit=$(benches/origin.sh commit)
    [ -n "${QUICK:-}" ] || grep -F "| $commit | " "$table" || stability
    ! grep -q MISSED "$table" || missed=1
fi
for name; do
    if [ "$name" = stability ]; then stability; else regions "$name"; fi
done
exit "$missed"
