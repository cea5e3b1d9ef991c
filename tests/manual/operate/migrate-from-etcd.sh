#!/bin/bash

# The timeout covers the whole cutover, including its quiet period of 15 s.
export ETCDCTL_COMMAND_TIMEOUT=2m

at_source() {
    ETCDCTL_ENDPOINTS=127.0.0.9:2379 "$@"
}

has_state() {
    json_matches ".standby.state == \"$1\"" orrery migrate show --name prod
}

start_source() {
    configure_cluster
    etcd --listen-client-urls http://127.0.0.9:2379 --advertise-client-urls http://127.0.0.9:2379 \
        --listen-peer-urls http://127.0.0.9:2380 2>etcd.log &
    eventually at_source etcdctl put greeting hello
}

assert_standby() {
    has_value greeting hello
}

assert_moved() {
    has_state Moved
}

assert_rolled_back() {
    has_state Standby
    at_source has_value migrated yes
    at_source etcdctl put returned yes
    has_value returned yes
}

assert_disconnected() {
    json_matches 'length == 0' orrery migrate list
    at_source has_value greeting hello
}
