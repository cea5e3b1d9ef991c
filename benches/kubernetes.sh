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
failure='**This run failed.**'
status=0
if [ $# = 0 ]; then
    commit=$(benches/origin.sh commit)
    for name in "${all[@]}"; do
        if ! grep -qsF "Measured at $commit, on " "$reports/$name.md"; then
            set -- "$@" "$name"
        elif grep -qxF "$failure" "$reports/$name.md"; then
            echo "$name has FAILED on this commit; see $reports/$name.md" >&2
            status=1
        fi
    done
fi

output=$(mktemp -t orrery-kubernetes-XXXXXX)
trap 'rm -f "$output"' EXIT
for name; do
    if ! make --silent --no-print-directory "kubernetes-$name" | tee "$output"; then
        printf '\n%s\n' "$failure" >>"$output"
        status=1
    fi
    # A failed run is published too, provided that it produced a table.
    if [ -z "${LOAD:-}${ARGS:-}${ETCD:-}" ] && grep -q '^|' "$output"; then
        printf 'Measured at %s.\n\n%s\n' "${origin/ | /, on }" "$(<"$output")" >"$reports/$name.md"
    fi
done
exit "$status"
