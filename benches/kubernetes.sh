#!/bin/bash
# Kubernetes benchmarks: `make bench SUITE=kubernetes`. Run on an idle machine.
# Each scenario's output replaces its section of the results page, unless LOAD, ARGS or ETCD changes the method.
#
#   kubernetes.sh [ROW...]
set -euo pipefail
cd "$(dirname "$0")/.."

page=docs/reference/benchmarks/kubernetes.md
all=(scenario load large-store replace-member connections list-and-watch control-plane)
[ $# -gt 0 ] || set -- "${all[@]}"
for name; do
    [[ " ${all[*]} " == *" $name "* ]] || { echo "unknown row '$name'; valid rows: ${all[*]}" >&2; exit 2; }
done

output=$(mktemp -t orrery-kubernetes-XXXXXX)
trap 'rm -f "$output"' EXIT
status=0
for name; do
    make --silent --no-print-directory "kubernetes-$name" | tee "$output" || status=1
    # A failed run is published too, provided that it produced a table.
    if [ -n "${LOAD:-}${ARGS:-}${ETCD:-}" ] || ! grep -q '^|' "$output"; then
        continue
    fi
    awk -v begin="<!-- begin generated: $name -->" '
        NR == FNR { section = section $0 "\n"; next }
        $0 == "<!-- end generated -->" { skip = 0 }
        !skip { print }
        $0 == begin { print "\n" section; skip = 1 }
    ' "$output" "$page" >"$page.new"
    mv "$page.new" "$page"
done
exit "$status"
