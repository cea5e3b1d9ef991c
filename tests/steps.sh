# What `make test` and `make test-long` run their steps with. They source this.

output=$(mktemp -t orrery-test-XXXXXX)
trap 'rm -f "$output"' EXIT
failed=()
times=()
# The last lines of each failed step, which are otherwise far from the end of a CI log.
excerpts=()

# Runs one step; the ones after a failed step still run.
step() {
    local name=$1 start=$SECONDS result=passed earlier_lines
    shift
    echo "=== $name"
    earlier_lines=$(wc -l <"$output")
    if ! "$@" 2>&1 | tee -a "$output"; then
        failed+=("$name")
        result=FAILED
        excerpts+=("=== last lines of $name" "$(tail -n "+$((earlier_lines + 1))" "$output" | tail -n 15)")
    fi
    times+=("$name|$((SECONDS - start))|$result")
}

skip() {
    echo "SKIPPED $*" | tee -a "$output"
}

# Says what was not tested, how long each step took and what failed; fails if something did.
finish() {
    local what=$1 skipped
    skipped=$(grep -c '^ *SKIPPED ' "$output")
    echo
    if [ "$skipped" -gt 0 ]; then
        echo "NOT TESTED HERE, $skipped parts:"
        sed -n 's/^ *SKIPPED /  - /p' "$output"
    fi
    printf '%s\n' "${times[@]}" | awk -F'|' 'NF { printf "  %-26s %6d s  %s\n", $1, $2, $3 }'
    [ "${#failed[@]}" -eq 0 ] || printf '%s\n' "${excerpts[@]}"
    # The failed Rust and Go tests, whose names may precede thousands of log lines.
    grep -aE '^ *(--- FAIL:|FAIL \[)' "$output" | sort -u
    echo "$what: $((SECONDS / 60)) min $((SECONDS % 60)) s; $skipped parts skipped; failed: ${failed[*]:-nothing}"
    [ "${#failed[@]}" -eq 0 ]
}
