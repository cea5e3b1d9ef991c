#!/bin/bash

fail_m3() {
    old_id=$(member_id m3)
    kill_member m3
    eventually etcdctl put greeting hello
}

cluster_with_failed_member() {
    example_cluster
    fail_m3
}

lose_disk() {
    fail_m3
    rm -r m3.orrery
}

assert_replaced() {
    eventually has_voters 3
    [ "$(member_id m3)" != "$old_id" ]
    ETCDCTL_ENDPOINTS=127.0.0.3:2379 has_value greeting hello
}
