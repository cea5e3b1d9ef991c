#!/bin/bash
# What whoever works on this waits for, beside what it may take: `make workshop-targets`. Nothing else should
# run meanwhile. Each row goes into RESULTS.md, too. Exit status 1: a target is missed.
#
#   targets.sh [ROW...]
#
#   lines   one line changed in each of the 20 files of src/ that changed last (FILES=20)
#   server  the same in src/server, and tools in src/tools
#   files   files that a new setting, a new command and a new metric touch, by the patches in new/
#   test    `make test` in a clean clone, all built before
#   busy    `make test` beside a busy processor (RUNS=10), two at a time, in busy.csv; the last ten runs there count
#   first   the build of `make run`, on a machine that has nothing but a compiler and cargo
#   speed   puts at full load, beside the build that RELEASED names
set -euo pipefail
cd "$(dirname "$0")/../.."

rows=("$@")
[ $# -gt 0 ] || rows=(lines test first speed busy)
work=$(mktemp -d -t orrery-workshop-XXXXXX)
load= table=benches/workshop/RESULTS.md
. benches/rows.sh

finish() {
    status=$?
    # It may have ended by itself; the rest is cleaned up all the same.
    [ -z "$load" ] || kill "$load" || true
    [ ! -f "$work/kept" ] || cp -p "$work/kept" "$(cat "$work/name")"
    remove_clone
    rm -rf "$work"
    exit "$status"
}
trap finish EXIT

# What the clone has built is this checkout's from then on; else it would be built again.
remove_clone() {
    [ ! -d "$work/clone" ] || tests/share-build.sh "$CARGO_TARGET_DIR" || true
    rm -rf "$work/clone"
}

# Seconds, with a tenth, that a command takes; what it prints is shown only when it fails.
timed() {
    local begin=${EPOCHREALTIME/./}
    "$@" >"$work/output" 2>&1 || { tail -40 "$work/output" >&2; return 1; }
    awk "BEGIN { printf \"%.1f\", (${EPOCHREALTIME/./} - $begin) / 1e6 }"
}

median() {
    sort -n | awk '{ all[NR] = $1 } END { print NR % 2 ? all[(NR + 1) / 2] : (all[NR / 2] + all[NR / 2 + 1]) / 2 }'
}

most() {
    sort -n | tail -1
}

# Puts a statement of its own first in the first function of a file. Fails where there is none.
change() {
    awk -v number=$RANDOM '
        /^#\[cfg\(test\)\]/ { done = 1 }
        { print }
        !done && /^ *(pub(\([a-z]+\))? )?(async )?fn .*\{$/ {
            print "    std::hint::black_box(" number ");"
            done = changed = 1
        }
        END { exit !changed }' "$1" >"$work/changed" && cat "$work/changed" >"$1"
}

# Files of a folder by their last change, the newest first. A file that was moved keeps its changes.
changed_last() {
    git log --name-status -M --format= -- src | awk -F'\t' -v folder="$1/" '
        function today(name) { while (name in now) name = now[name]; return name }
        /^R/ { now[$2] = today($3); next }
        /^[AM]/ { name = today($2); if (index(name, folder) == 1 && !seen[name]++) print name }'
}

# One line changed in each of the FILES files of a folder that changed last: seconds until the binary runs in
# $work/binary and, if `test` is wanted as well, until a test runs in $work/test. Each file's change is taken back with the next one's, so it is a
# little more than one line.
change_each() {
    local file wanted=${FILES:-20}
    make --no-print-directory setup >&2
    cargo build --bin orrery 2>&1 | tail -1
    [ -z "${2:-}" ] || cargo test --quiet --workspace --lib -- --list >"$work/tests"
    : >"$work/binary" && : >"$work/test"
    changed_last "$1" | while read -r file; do
        [ -f "$file" ] && [[ $file == *.rs && $file != *tests* ]] && [ "$file" != src/main.rs ] || continue
        cp -p "$file" "$work/kept" && echo "$file" >"$work/name"
        if change "$file"; then
            timed sh -c 'cargo build --bin orrery && "$0" --version' "$CARGO_TARGET_DIR/debug/orrery" >>"$work/binary"
            echo >>"$work/binary"
            echo "$file: $(tail -1 "$work/binary") s" >&2
            [ -z "${2:-}" ] || change_test "$file"
        fi
        cp -p "$work/kept" "$file" && touch "$file" && rm "$work/kept"
        [ "$(wc -l <"$work/binary")" -lt "$wanted" ] || break
    done
}

# Seconds until a test of the changed file runs: its own first one, or any other where it has none.
change_test() {
    local module=${1#src/*/} test
    module=${module%.rs}
    test=$(grep -m1 "^${module//\//::}::" "$work/tests" || head -1 "$work/tests")
    timed cargo test --workspace --lib -- --exact "${test%: test}" >>"$work/test"
    echo >>"$work/test"
    echo "$1: a test $(tail -1 "$work/test") s" >&2
}

lines() {
    change_each src test
    row 'a changed line: until the binary runs, median' "$(median <"$work/binary")" '<=' 45 s
    row 'a changed line: until the binary runs, worst' "$(most <"$work/binary")" '<=' 90 s
    row 'a changed line: until a test of it runs, median' "$(median <"$work/test")" '<=' 45 s
    row 'a changed line: until a test of it runs, worst' "$(most <"$work/test")" '<=' 90 s
}

server() {
    change_each src/server
    row 'a changed line of the server: until it runs, median' "$(median <"$work/binary")" '<=' 25 s
    row 'a changed line of the server: until it runs, worst' "$(most <"$work/binary")" '<=' 50 s
}

tools() {
    FILES=5 change_each src/tools
    row 'a changed line of a tool: until it runs, worst' "$(most <"$work/binary")" '<=' 10 s
}

# Each is a whole one: it compiles, keeps the house rules, and would be told of by --help, applied by all members, or shown at /metrics.
files() {
    local what count most=0
    clone
    for what in setting command metric; do
        git -C "$work/clone" apply --3way "$PWD/benches/workshop/new/$what.patch" >&2
        count=$(git -C "$work/clone" diff --cached --name-only | wc -l)
        echo "a new $what: $count files" >&2
        [ "$count" -le "$most" ] || most=$count
        git -C "$work/clone" -c user.name=- -c user.email=- commit --quiet -m "$what"
    done
    make -C "$work/clone" --no-print-directory setup >&2
    (cd "$work/clone" && timed cargo check --workspace >/dev/null)
    # Without cargo, which would build the server for it.
    (cd "$work/clone" && rustc --edition 2024 --test tests/tidy.rs -o "$work/tidy" && timed "$work/tidy" >/dev/null)
    row 'files that a new setting, command or metric touches, most' "$most" '<=' 2 ''
}

clone() {
    remove_clone
    git clone --quiet . "$work/clone"
    COMMIT=$(git -C "$work/clone" rev-parse --short HEAD)
    export COMMIT
}

minutes() {
    awk "BEGIN { printf \"%.1f\", $1 / 60 }"
}

run_test() {
    make --no-print-directory check peers >&2
    make --no-print-directory rust-tests TESTS='binary(tidy)' >&2
    fuzz/run 1 >&2
    clone
    local seconds
    seconds=$(timed make -C "$work/clone" test)
    # How long each step of it took.
    grep '^check [0-9]' "$work/output" >&2
    row '`make test`, warm, in a clean clone' "$(minutes "$seconds")" '<=' 12 min
}

# Two runs share a clone, so that each finds what the other has built.
busy() {
    local number runs
    clone
    make -C "$work/clone" setup >&2
    timeout 36000 sh -c 'while :; do :; done' &
    load=$!
    for number in $(seq 1 2 "${RUNS:-10}"); do
        run_busy "$number" &
        runs=$!
        run_busy "$((number + 1))"
        wait "$runs"
    done
    sed 1d benches/workshop/busy.csv | tail -10 >"$work/last"
    [ "$(wc -l <"$work/last")" -eq 10 ] || { echo 'busy: fewer than ten runs are in busy.csv' >&2; return 1; }
    row '`make test` beside a busy processor: failures in ten runs' "$(grep -vc ',nothing$' "$work/last")" '<=' 0 ''
}

run_busy() {
    local begin=$SECONDS output=$work/output-$1
    make -C "$work/clone" test >"$output" 2>&1 || cp "$output" "$work/../orrery-busy-failed-$$-$1"
    echo "$COMMIT,$(((SECONDS - begin) / 60)),$(sed -n 's/.*; failed: //p' "$output")" | tee -a benches/workshop/busy.csv
}

first() {
    clone
    mkdir "$work/home"
    local seconds
    seconds=$(timed env -u CARGO_TARGET_DIR HOME="$work/home" CARGO_HOME="$work/home/.cargo" \
        RUSTUP_HOME="${RUSTUP_HOME:-$HOME/.rustup}" make -C "$work/clone" optimised)
    row 'first `make run` on a machine that has nothing' "$(minutes "$seconds")" '<=' 25 min
}

speed() {
    [ -n "${RELEASED:-}" ] || { echo 'speed: RELEASED names the build to compare with' >&2; return 1; }
    local puts time
    read -r puts time < <(compare_puts "$RELEASED" "${ROUNDS:-15}")
    row 'puts in a second, against that build' "$puts" '>=' 1.1 ''
    row 'processor time of a put, against that build' "$time" '<=' 0.9 ''
}

for name in "${rows[@]}"; do
    unset COMMIT
    case $name in
    lines | server | tools | files | busy | first | speed) "$name" ;;
    test) run_test ;;
    *) echo "no row $name" >&2 && exit 2 ;;
    esac
done
exit "$missed"
