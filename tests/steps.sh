#!/bin/bash
# Runs the steps of `make test`, `make test-fast` and `make test-long`, which source this, and reports on them.
#
# A test that cannot run prints a line `SKIPPED NAME: REASON`. nextest hides the output of passing tests, so Rust tests
# also append it to the file in ORRERY_SKIP_LOG.

reports=$(mktemp -d -t orrery-test-XXXXXX)
trap 'rm -rf "$reports"' EXIT
expected_skips=$(dirname "${BASH_SOURCE[0]}")/expected-skips.txt
export ORRERY_SKIP_LOG=$reports/skips.log
touch "$ORRERY_SKIP_LOG" "$reports/steps"

# step NAME COMMAND...: the steps after a failed one still run. It may be called in the background.
step() {
    local name=$1 result=passed TIMEFORMAT='%0R %0U %0S'
    local -x ORRERY_SKIP_LOG=$reports/$name.skips.log
    : >"$ORRERY_SKIP_LOG"
    shift
    echo "=== $name"
    echo "$name" >>"$reports/steps"
    { time "$@" 2>&1 | tee "$reports/$name.log"; } 2>"$reports/$name.time" || result=FAILED
    echo "$result" >"$reports/$name.result"
}

# skip NAME: REASON
skip() {
    echo "SKIPPED $*" | tee -a "$ORRERY_SKIP_LOG"
}

# Prints the commit of the checkout, or nothing if it has changes.
clean_commit() {
    local changes
    changes=$(git status --porcelain) && [ -z "$changes" ] && git rev-parse HEAD
}

# record_pass DIR COMMIT NAME: records the step if it has passed and skipped nothing, and there is a commit.
record_pass() {
    [ -n "$2" ] && [ "$(cat "$reports/$3.result")" = passed ] || return 0
    grep -q '^[[:space:]]*SKIPPED' "$reports/$3"{,.skips}.log || { mkdir -p "$1" && echo "$3" >>"$1/$2"; }
}

# has_passed DIR COMMIT NAME
has_passed() {
    [ -n "$2" ] && grep -qsxF "$3" "$1/$2"
}

# finish TITLE: lists what was skipped, how long each step took and what failed. Fails if a step did, or with CI=true
# if a skip is not in expected-skips.txt.
finish() {
    local name result wall user system failed=() skipped unexpected
    mapfile -t skipped < <(LC_ALL=C sed -sn 's/^[[:space:]]*SKIPPED:\? //p' "$reports"/*.log | sort -u)
    echo
    [ "${#skipped[@]}" = 0 ] || printf '%s\n' "NOT TESTED HERE, ${#skipped[@]} parts:" "${skipped[@]/#/  - }"
    while read -r name; do
        result=$(cat "$reports/$name.result" 2>/dev/null) || result=UNFINISHED
        read -r wall user system < <(tail -n 1 "$reports/$name.time")
        printf '  %-26s %6d s %6d s of CPU  %s\n' "$name" "${wall:-0}" $((user + system)) "$result"
        [ "$result" = passed ] || failed+=("$name")
    done <"$reports/steps"
    # These are otherwise far from the end of a CI log.
    for name in "${failed[@]}"; do
        echo "=== last lines of $name"
        tail -n 15 "$reports/$name.log"
    done
    grep -ahE '^ *(--- FAIL:|FAIL \[)' "$reports"/*.log | sort -u
    unexpected=$(printf '%s\n' "${skipped[@]}" | LC_ALL=C grep -avEf <(grep '^[^#]' "$expected_skips")) \
        || [ $? = 1 ] || failed+=(expected-skips.txt)
    if [ "${CI:-}" = true ] && [ -n "$unexpected" ]; then
        printf '=== skipped, but not in %s\n%s\n' "$expected_skips" "$unexpected"
        failed+=(unexpected-skips)
    fi
    echo "$1: $((SECONDS / 60)) min $((SECONDS % 60)) s; ${#skipped[@]} parts skipped; failed: ${failed[*]:-nothing}"
    [ "${#failed[@]}" -eq 0 ]
}
