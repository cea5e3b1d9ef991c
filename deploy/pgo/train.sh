#!/bin/bash
# Runs workloads on the instrumented server of `make profile`, and writes their profile.
#
#   train.sh SPEED BINARY PROFILE     SPEED is the benchmark program in benches/speed
#
# PROFDATA and RUST_PROFDATA name the llvm-profdata of clang and of rustc.
set -euo pipefail

[ $# = 3 ] || { echo 'usage: train.sh SPEED BINARY PROFILE' >&2; exit 2; }
speed=$(realpath "$1") binary=$(realpath "$2") profile=$(realpath -m "$3")
profdata=${PROFDATA:?} rust_profdata=${RUST_PROFDATA:?}
cd "$(dirname "$0")/../.."
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
go build -C tests -o "$work/load" ./kubernetes/load
inputs=()

# train WEIGHT COMMAND...
train() {
    local dir=$work/${#inputs[@]}
    LLVM_PROFILE_FILE=$dir/%m.profraw "${@:2}" >/dev/null
    local file files=("$dir"/*.profraw)
    [ ${#files[@]} = 2 ] || { echo "$binary and its RocksDB did not each write a profile; are they instrumented?" >&2; exit 1; }
    # Each tool reads only the raw format of its own version, but both read text.
    for file in "${files[@]}"; do
        "$profdata" merge --text --output "$file.txt" "$file" 2>/dev/null ||
            "$rust_profdata" merge --text --output "$file.txt" "$file"
        inputs+=("--weighted-input=$1,$file.txt")
    done
}

# scenarios NAMES: runs scenarios of the performance benchmark.
scenarios() {
    "$speed" --ours "$binary" --alone --other - --benchmark - --rounds 1 "$1"
}

# kubernetes NODES: runs kube-apiserver's mix over mutual TLS, with its watches and compactions.
# With few pods, filling the store does not outweigh the mix.
kubernetes() {
    "$work/load" -server "$binary" -etcd '' requests -nodes "$1" -search-from 0 \
        -pods-per-node 5 -warm 5s -window 40s -compact 10s
}

# Without weights, full load would dominate the counts, and the code for small batches and timers
# would be optimized for size.
train 100 scenarios idle,put-100
train 10 scenarios put-1000,put-alone,txn-paced
train 20 kubernetes 1000
train 10 kubernetes 3000
train 1 scenarios put-compacted,txn,txn-tls,get,get-tls,list,list-long,watch,keep-alive,expiry,beside-refill

# Functions that did not run are left out. They are then optimized as usual, and not for size.
"$profdata" merge --sparse --output "$work/merged" "${inputs[@]}"
xz -9 "$work/merged"
install -m 644 "$work/merged.xz" "$profile"
echo "wrote $profile"
