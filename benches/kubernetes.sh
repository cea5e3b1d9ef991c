#!/bin/bash
# Kubernetes benchmarks: `make bench SUITE=kubernetes`. Run on an idle machine.
# Each scenario's output is saved in benches/results/kubernetes/, unless LOAD, ARGS or ETCD changes the method.
#
#   kubernetes.sh [ROW...]     default: the rows that have no result for this commit
set -euo pipefail
cd "$(dirname "$0")/.."

reports=benches/results/kubernetes
origin=$(benches/origin.sh)
all=(scenario load large-store replace-member connections list-and-watch control-plane soak)
for name; do
    [[ " ${all[*]} " == *" $name "* ]] || { echo "unknown row '$name'; valid rows: ${all[*]}" >&2; exit 2; }
done
if [ $# = 0 ]; then
    for name in "${all[@]}"; do
        grep -qsF "Measured at ${origin%% | *}, on " "$reports/$name.md" || set -- "$@" "$name"
    done
fi

output=$(mktemp -t orrery-kubernetes-XXXXXX)
trap 'rm -f "$output"' EXIT
status=0
for name; do
    make --silent --no-print-directory "kubernetes-$name" | tee "$output" || status=1
    # A failed run is published too, provided that it produced a table.
    if [ -z "${LOAD:-}${ARGS:-}${ETCD:-}" ] && grep -q '^|' "$output"; then
        printf 'Measured at %s.\n\n%s\n' "${origin/ | /, on }" "$(<"$output")" >"$reports/$name.md"
    fi
done
exit "$status"
