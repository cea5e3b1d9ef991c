#!/bin/bash
# Runs benchmark scenarios on an instrumented binary from build.sh, and writes their profile.
#
#   train.sh SPEED BINARY PROFILE     SPEED is the benchmark program in benches/speed
set -euo pipefail

[ $# = 3 ] || { echo 'usage: train.sh SPEED BINARY PROFILE' >&2; exit 2; }
speed=$1 binary=$2 profile=$3
profdata=$("$(dirname "$0")/llvm-tool.sh" llvm-profdata llvm)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
inputs=()

# train WEIGHT SCENARIOS
train() {
    LLVM_PROFILE_FILE=$work/$1/%m.profraw \
        "$speed" --ours "$binary" --alone --other - --benchmark - --rounds 1 "$2" >/dev/null
    local files=("$work/$1"/*.profraw)
    [ -s "${files[0]}" ] || { echo "$binary wrote no profile; is it instrumented?" >&2; exit 1; }
    inputs+=("--weighted-input=$1,$work/$1")
}

# Without weights, full load would dominate the counts, and the code for small batches and timers
# would be optimized for size.
train 100 idle,put-100
train 10 put-1000,put-alone,txn-paced
train 1 put-compacted,txn,txn-tls,get,get-tls,list,list-long,watch,keep-alive,expiry,beside-refill
"$profdata" merge --output "$profile" "${inputs[@]}"
