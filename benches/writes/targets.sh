#!/bin/bash
# What becomes of writes when a leader is lost, beside what may: `make writes-targets`. Nothing else should run
# meanwhile. Exit status 1: a target is missed.
#
#   targets.sh [ROW...]
#
#   kill, isolate, drill   as in benches/regions, whose RESULTS.md keeps them (20, 22 and 62 minutes)
#   calm                   leaders that change without a fault (MINUTES=60)
#   seeds                  writes applied twice or lost in the simulation (SEEDS=5000, from FROM=1 on; 35 minutes)
#   faults                 the same in jepsen's matrix for kill, pause and partition, of which results are kept
#   speed                  puts at full load, beside the build that BEFORE names
set -euo pipefail
cd "$(dirname "$0")/../.."

table=benches/writes/RESULTS.md
. benches/rows.sh
work=$(mktemp -d -t orrery-writes-XXXXXX)
trap 'rm -rf "$work"' EXIT

regions() {
    make --no-print-directory region-targets ROWS="$1" | tee "$work/regions"
    ! grep -q '^  MISSED ' "$work/regions" || missed=1
}

# In runs of ten minutes, as the soak is: the checkers hold a run's whole history in memory.
calm() {
    local minutes=${MINUTES:-60} left lost changed=0
    make --no-print-directory jepsen-build >&2
    for ((left = minutes; left > 0; left -= 10)); do
        # What it finds wrong is in the figure.
        "$CARGO_TARGET_DIR/debug/jepsen" run --nemesis rough --seconds "$((60 * (left < 10 ? left : 10)))" \
            --seed "$left" --out "$work/calm-$left" >&2 || true
        lost=$(sed -n 's/^  "leaders_lost": \([0-9]*\),$/\1/p' "$work/calm-$left/cell.json")
        changed=$((changed + ${lost:?the run has left no figure}))
    done
    row "leaders changed in $minutes min of jitter, loss and load" "$changed" '<=' 0 ''
}

seeds() {
    local seeds=${SEEDS:-5000} from=${FROM:-1} wrong=0
    ORRERY_SIM_FROM=$from make --no-print-directory simulate SEEDS="$seeds" >&2 || wrong=1
    row "writes applied twice or lost: seeds $from to $((from + seeds - 1))" "$wrong" '<=' 0 ''
}

faults() {
    make --no-print-directory jepsen-matrix NEMESES=kill,pause,partition >&2 || true
    local cells=(jepsen/results/orrery-*-{kill,pause,partition}*.json)
    row "the same: runs of jepsen with kill, pause, partition" \
        "$(grep -L '"verdict": "valid"' "${cells[@]}" | wc -l)" '<=' 0 "of ${#cells[@]}"
}

speed() {
    [ -n "${BEFORE:-}" ] || { echo 'speed: BEFORE names the build to compare with' >&2; return 1; }
    local puts
    read -r puts _ < <(compare_puts "$BEFORE" "${ROUNDS:-15}")
    row 'puts in a second, against the build before' "$puts" '>=' 0.98 ''
}

rows=("$@")
[ $# -gt 0 ] || rows=(kill isolate calm seeds faults drill)
for name in "${rows[@]}"; do
    case $name in
    kill | isolate | drill) regions "$name" ;;
    calm | seeds | faults | speed) "$name" ;;
    *) echo "no row $name" >&2 && exit 2 ;;
    esac
done
exit "$missed"
