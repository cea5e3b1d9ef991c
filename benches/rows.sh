# Rows of a table of targets. What measures them sources this, with `table` set to the file that keeps them.

missed=0

# Prints and keeps a row of the table: what, measured, the relation, the target, the unit. The relation `none` means no target.
row() {
    local verdict=met target="$3 $4 $5"
    if [ "$3" = none ]; then
        verdict='' target=''
    else
        awk "BEGIN { exit !($2 $3 $4) }" || { verdict=MISSED; missed=1; }
    fi
    local line
    printf -v line '| %-58s | %9s | %-9s | %-6s |' "$1" "$2 $5" "$target" "$verdict"
    echo "$line"
    benches/update-rows.sh "$table" < <(tr -s ' ' <<<"$line")
}

# The rows that one of the programs in tests/kubernetes prints.
rows_of() {
    local figures what value relation target unit before
    before=$(head -1 /proc/stat)
    # The lock is the one that benches and fault tests take.
    figures=$(flock "${TMPDIR:-/tmp}/orrery-heavy.lock" tests/kubernetes/run.sh "$@") || missed=1
    # The ninth column is the time that the host has withheld.
    awk '{ for (i = 2; i <= 9; i++) all += $i * (NR == 1 ? -1 : 1); withheld = $9 - withheld }
        END { printf "CPU steal: %.0f %%\n", 100 * withheld / all }' <<<"$before
$(head -1 /proc/stat)" >&2
    while IFS=$'\t' read -r what value relation target unit; do
        [ -z "$what" ] || row "$what" "$value" "$relation" "$target" "$unit"
    done <<<"$figures"
}

# Writes a program that starts a server with further flags.
#
#   with_flags FILE SERVER FLAG...
with_flags() {
    printf '#!/bin/bash\nexec %q "$@"%s\n' "$2" "$(printf ' %q' "${@:3}")" >"$1"
    chmod +x "$1"
}

# Puts in a second and the processor time of one, against another build: two numbers.
#
#   compare_puts OTHER ROUNDS
compare_puts() {
    make --no-print-directory bench SUITE= ETCD="$1" ROWS=put ROUNDS="$2" |
        awk -F ' *[|] *' '{ ratio[$2] = $5 } END { print ratio["per second"], ratio["CPU time"] }'
}
