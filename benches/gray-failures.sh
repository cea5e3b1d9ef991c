#!/bin/bash
# What clients experience while one member is degraded: `make bench SUITE=gray-failures`. Run as root on an idle machine.
# Exits with status 1 if a target is missed.
#
#   gray-failures.sh SERVER ETCD [ROW...]     default: the rows that have no result for this commit
#
#   QUICK=1     measures only Orrery, and saves nothing; ETCD is ignored
#   PAGE=wan    measures the rows of `make bench SUITE=wan` instead
#   MINUTES=1   shortens the rows `overload` and `packet-loss`, and saves nothing
#   ROUNDS=3    shortens the rows `lost-*`, and saves nothing
#   LOGS=DIR    keeps the members' logs
set -euo pipefail
page=${PAGE:-gray-failures}

# Prints the header of the stored table that has this first column.
print_columns() {
    sed -n "/^| $1 |/s/ commit |.*//p" "benches/results/$page.md"
}

[ $# -ge 2 ] || { echo "usage: $0 SERVER ETCD [ROW...]" >&2; exit 2; }
[ "$(id -u)" = 0 ] || { echo "this benchmark needs root, for network namespaces and loop devices" >&2; exit 2; }
flags=(-page "$page" -server "$(realpath -e "$1")")
[ -n "${QUICK:-}" ] || flags+=(-etcd "$(realpath -e "$2")")
[ -z "${MINUTES:-}" ] || flags+=(-load-time "${MINUTES}m")
[ -z "${ROUNDS:-}" ] || flags+=(-rounds "$ROUNDS")
[ -z "${LOGS:-}" ] || { mkdir -p "$LOGS" && flags+=(-logs "$(realpath "$LOGS")"); }
rows=("${@:3}")
cd "$(dirname "$0")/.."

work=$(mktemp -d -t orrery-gray-XXXXXX)
trap 'rm -rf "$work"' EXIT
# With a trap, a signal takes effect only after the row has ended. Removing its directory earlier would prevent the thaw.
trap 'exit 130' HUP INT TERM
table=benches/results/$page.md
if [ -n "${QUICK:-}${MINUTES:-}${ROUNDS:-}" ]; then
    table=$work/discarded.md
    export COMMIT=none
    : >"$table"
fi
# shellcheck source=/dev/null
. benches/rows.sh
go build -C tests -trimpath -o "$work/gray" ./gray
mapfile -t all < <("$work/gray" -page "$page" -list)

for name in "${rows[@]}"; do
    [[ " ${all[*]} " == *" $name "* ]] || { echo "unknown row '$name'; valid rows: ${all[*]}" >&2; exit 2; }
done
print_columns fault
if [ ${#rows[@]} = 0 ]; then
    commit=$(benches/origin.sh commit)
    for name in "${all[@]}"; do
        if stored=$(grep "^| ${name}[ :].*| $commit | " "$table"); then
            echo "$stored"
            [[ $stored != *MISSED* ]] || missed=1
        else
            rows+=("$name")
        fi
    done
fi

kubernetes=
for name in "${rows[@]}"; do
    dir=$work/$name
    mkdir "$dir"
    if [[ $name == @(kubernetes-*|apiserver) && -z $kubernetes ]]; then
        kubernetes=$(tests/kubernetes/build.sh)
        print_columns 'fault under Kubernetes'
    fi
    if ! flock --no-fork "${TMPDIR:-/tmp}/orrery-heavy.lock" unshare --net --mount tests/members/thaw-after.sh "$dir" \
        "$work/gray" "${flags[@]}" -kubernetes "$kubernetes" -dir "$dir" "$name" >"$work/figures"; then
        echo "$name FAILED, and has no new result" >&2
        missed=1
    elif grep '^|' "$work/figures"; then
        benches/update-rows.sh "$table" <"$work/figures"
        ! grep -q MISSED "$work/figures" || missed=1
    else
        while IFS=$'\t' read -r what value relation target unit; do
            row "$what" "$value" "$relation" "$target" "$unit"
        done <"$work/figures"
    fi
    rm -rf "$dir"
done
exit "${missed:?}"
