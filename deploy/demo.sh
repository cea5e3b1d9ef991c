#!/bin/bash
# `make demo`: three regions of Orrery, then of etcd, take the same faults, and one report compares what their clients saw.
#
#   demo.sh ORRERY ETCD DIR     writes DIR/report.html and DIR/report.latency.svg
#
#   MODE=read-index     Orrery's read mode; default: commit-wait
set -euo pipefail

[ $# = 3 ] || { echo "usage: $0 ORRERY ETCD DIR" >&2; exit 2; }
orrery=$(realpath -e "$1") etcd=$(realpath -e "$2") out=$3

# Each fault has a slot of fixed length, so that the two runs line up. Disk faults cannot be injected into etcd.
faults=('kill eastus-0' 'cut-link eastus-0 japaneast-0' 'lose-region eastus' 'lose-packets eastus-0')
first_seconds=8 slot_seconds=28 fault_seconds=10

mkdir -p "$out"
work=$(mktemp -d -t orrery-demo-XXXXXX)
cluster='' probe=''

clean_up() {
    [ -z "$probe" ] || kill "$probe" 2>/dev/null || true
    wait
    [ -z "$cluster" ] || "$orrery" down --dir "$cluster" >/dev/null
    rm -rf "$work"
}
trap clean_up EXIT

# wait_until SECONDS: counted from the start of the probes.
wait_until() {
    while ((${EPOCHREALTIME/[.,]/} - start < $1 * 1000000)); do sleep 0.05; done
}

# measure NAME [FLAG...]: the flags are for `orrery up`.
measure() {
    echo "== $1"
    cluster=$work/$1
    "$orrery" up --dir "$cluster" --port 0 "${@:2}" >/dev/null
    # Orrery derives its timing from the first round trips, which moves the leader.
    sleep 15
    [ "$1" != orrery ] || "$orrery" read-mode set "${MODE:-commit-wait}" --cacert "$cluster/ca.crt" \
        --cert "$cluster/etcdclient.crt" --key "$cluster/etcdclient.key" \
        --endpoints "$(grep -om1 'https://127[0-9.:]*' "$cluster/endpoints.json")"
    "$orrery" chaos switch eastus --dir "$cluster" >/dev/null
    "$orrery" sla --dir "$cluster" --report "$out/$1" --levels strong --rate 20 \
        --for $((first_seconds + slot_seconds * ${#faults[@]} - 10))s >"$out/$1.txt" 2>"$work/$1.log" &
    probe=$!
    until [ -s "$work/$1.log" ]; do sleep 0.05; done
    start=${EPOCHREALTIME/[.,]/}
    local at=$first_seconds fault arguments
    for fault in "${faults[@]}"; do
        # Both servers start each fault with the leader in eastus.
        wait_until $((at - 6))
        ((at == first_seconds)) || "$orrery" chaos switch eastus --dir "$cluster" >/dev/null
        wait_until "$at"
        read -ra arguments <<<"$fault"
        "$orrery" chaos "${arguments[@]}" --dir "$cluster" --for ${fault_seconds}s
        at=$((at + slot_seconds))
    done
    wait "$probe" || { cat "$work/$1.log" "$out/$1.txt" >&2; exit 1; }
    probe=''
    "$orrery" down --dir "$cluster" >/dev/null
    cluster=''
}

measure orrery
measure etcd --server "$etcd"
"$orrery" sla --from "$out/orrery.jsonl" --compare "$out/etcd.jsonl" --report "$out/report" >/dev/null
echo "The report is $out/report.html"
