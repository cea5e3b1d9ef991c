#!/bin/bash

wait_for_leader_in_eastus() {
    eventually json_matches '.leader.region == "eastus"
        and all(.locations[].members[]; .connected and .lag == 0)' orrery region list
}

assert_leader_in_westeurope() {
    eventually json_matches '.leader.region == "westeurope"' orrery region list
}

# An ordinary learner would reject this linearizable read.
assert_read_replica() {
    ETCDCTL_ENDPOINTS=127.0.0.4:2379 eventually has_value greeting hello
}

assert_witness() {
    eventually json_matches 'any(.locations[].members[]; .role == "witness" and .connected)' \
        orrery region list
}
