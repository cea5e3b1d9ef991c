#!/bin/bash
# Availability benchmarks: `make bench SUITE=availability`. Run on an idle machine.
# Exits with status 1 if a target is missed.
#
#   availability.sh [ROW...]
#
#   start, switch, kill, isolate, reads, members, faults, drill
#                the scenarios of benches/regions (QUICK=1 shortens them and saves nothing)
#   stability    leader changes on a lossy network (MINUTES=60)
#   simulation   writes applied twice or lost in the simulation (SEEDS=5000, FROM=1; 35 minutes)
#   jepsen       the fault test matrix for kill, pause and partition; reuses stored results
set -euo pipefail
cd "$(dirname "$0")/.."

table=docs/reference/benchmarks/availability.md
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

simulation() {
    local seeds=${SEEDS:-5000} from=${FROM:-1} wrong=0
    ORRERY_SIM_FROM=$from make --no-print-directory simulate SEEDS="$seeds" >&2 || wrong=1
    row "writes applied twice or lost: seeds $from to $((from + seeds - 1))" "$wrong" '<=' 0 ''
}

jepsen() {
    make --no-print-directory jepsen-matrix NEMESES=kill,pause,partition >&2 || true
    local verdicts
    verdicts=$(jq -r 'select(.scenario | test("^orrery-.*-(kill|pause|partition)")).result.verdict' benches/results/fault-tests.jsonl)
    row "invalid fault test runs with kill, pause or partition" "$(grep -cvx valid <<<"$verdicts")" '<=' 0 "of $(wc -l <<<"$verdicts")"
}

all=(start switch kill isolate reads members faults drill)
[ -n "${QUICK:-}" ] || all+=(stability simulation jepsen)
[ $# -gt 0 ] || set -- "${all[@]}"
for name; do
    [[ " ${all[*]} " == *" $name "* ]] || { echo "unknown row '$name'; valid rows: ${all[*]}" >&2; exit 2; }
done
for name; do
    case $name in
    stability) stability ;;
    simulation) simulation ;;
    jepsen) jepsen ;;
    *) regions "$name" ;;
    esac
done
exit "$missed"
