#!/bin/bash
# Prints the instructions that one member needs for a put and for a linearizable get, as valgrind counts them. Unlike
# a time, that hardly depends on what else the machine does; the kernel's work and waits for memory are not in it.
#
#   instructions.sh SERVER BENCHMARK     the second is etcd's tool
set -euo pipefail
server=$1 benchmark=$2 requests=20000
home=$(mktemp -d -t orrery-instructions-XXXXXX)
trap 'kill $(jobs -p) 2>/dev/null || true; rm -rf "$home"' EXIT

# Sets `count` to all instructions of a member that is sent one put, and then so many requests of a kind, if any.
run() {
    rm -rf "$home/data"
    : >"$home/log"
    valgrind --tool=cachegrind --cache-sim=no --fair-sched=yes --cachegrind-out-file="$home/counts" "$server" \
        --data-dir="$home/data" --listen-client-urls=http://127.0.0.1:0 --advertise-client-urls=http://127.0.0.1:0 \
        --listen-peer-urls=http://127.0.0.1:0 --warning-apply-duration=1m --warning-unary-request-duration=1m \
        2>"$home/log" &
    local member=$! address
    for _ in $(seq 120); do grep -q 'ready to serve client requests' "$home/log" && break || sleep 0.5; done
    sleep 1
    address=$(grep 'serving client traffic' "$home/log" | grep -o '127\.0\.0\.1:[1-9][0-9]*') || { cat "$home/log" >&2; exit 1; }
    send() { timeout 300 "$benchmark" --endpoints="$address" "$@" 2>/dev/null >"$home/sent" && ! grep Error "$home/sent" >&2; }
    send put --total=1
    [ $# -eq 0 ] || send --clients=200 --conns=20 "$@" --total="$requests"
    kill "$member"
    wait "$member" || true
    count=$(sed -n 's/^summary: //p' "$home/counts")
}

run
idle=$count
run put --key-size=16 --val-size=256 --key-space-size=100000
puts=$count
run range none
echo "$(((puts - idle) / requests)) $(((count - idle) / requests))"
