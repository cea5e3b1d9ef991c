#!/bin/bash

assert_latencies() {
    for metric in wal_fsync peer_round_trip backend_commit; do
        grep -E "[0-9] ms +etcd_.*$metric" latency.txt
    done
}
