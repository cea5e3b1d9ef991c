# Rows of a table of targets. What measures them sources this, with `table` set to the file that keeps them.

missed=0

# Prints and keeps a row of the table: what, measured, the relation, the target, the unit.
row() {
    local verdict=met
    awk "BEGIN { exit !($2 $3 $4) }" || { verdict=MISSED; missed=1; }
    local line
    printf -v line '| %-58s | %9s | %s %-6s | %-6s |' "$1" "$2 $5" "$3" "$4 $5" "$verdict"
    echo "$line"
    tests/keep-rows.sh "$table" <<<"$line"
}

# Puts in a second and the processor time of one, against another build: two numbers.
#
#   compare_puts OTHER OPERATIONS ROUNDS
compare_puts() {
    ETCD=$1 make --no-print-directory bench ARGS="--operations $2 --rounds $3 --members 3 --clients 64 --work put" |
        awk '/op\/s/ { puts = $(NF - 1) } /cpu us\/op/ { time = $(NF - 1) } END { print puts, time }'
}
