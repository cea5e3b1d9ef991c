#!/bin/bash
# Setup and assertions for docs/recover/split-brain.md.

# Recovers m1 by force, and lets the others return while they cannot reach its peer port.
split_cluster() {
    ETCDCTL_ENDPOINTS=127.0.0.1:2379 has_value greeting hello
    kill_member m2
    kill_member m3
    ETCDCTL_ENDPOINTS=127.0.0.1:2379 eventually orrery recover --accept-data-loss
    ETCDCTL_ENDPOINTS=127.0.0.1:2379 eventually etcdctl put /recovered/key 1
    stop_member m1
    sed '/LISTEN_PEER/s/2380/2390/' m1.env >isolated.env
    start_member isolated
    mv isolated.pid m1.pid
    start_member m2
    start_member m3
    wait_healthy
    ETCDCTL_ENDPOINTS=127.0.0.2:2379 eventually etcdctl put /former/key 2
}

split_example_cluster() {
    example_cluster
    split_cluster
}

assert_one_cluster_with_all_writes() {
    stop_member m1
    start_member m1
    wait_healthy
    run_section recover/disaster-recovery 'Add the other members'
    eventually has_voters 3
    has_value /recovered/key 1
    jq -e 'map(.key | @base64d) == ["/former/key"]' only-other.json
    orrery snapshot status other.db
}

assert_former_write_saved() {
    jq -e 'any(.kvs[]; .key | @base64d == "/former/key")' other.json
    has_voters 3
}
