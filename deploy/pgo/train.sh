#!/bin/bash
# Runs workloads on the instrumented server of `make profile`, and writes their profile.
#
#   train.sh SPEED BINARY LLVM_PROFDATA PROFILE     SPEED is the benchmark program in benches/speed
set -euo pipefail

[ $# = 4 ] || { echo 'usage: train.sh SPEED BINARY LLVM_PROFDATA PROFILE' >&2; exit 2; }
speed=$(realpath "$1") binary=$(realpath "$2") profdata=$3 profile=$(realpath -m "$4")
cd "$(dirname "$0")/../.."
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
go build -C tests -o "$work/load" ./kubernetes/load
inputs=()

# train WEIGHT COMMAND...
train() {
    local dir=$work/${#inputs[@]}
    LLVM_PROFILE_FILE=$dir/%m.profraw "${@:2}" >/dev/null
    local files=("$dir"/*.profraw)
    [ -s "${files[0]}" ] || { echo "$binary wrote no profile; is it instrumented?" >&2; exit 1; }
    inputs+=("--weighted-input=$1,$dir")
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
