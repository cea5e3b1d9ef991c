#!/bin/bash

start_etcd() {
    etcd 2>source.log &
    eventually etcdctl put greeting hello
}

# Stops the most recently started server. etcd exits with status 143.
stop_server() {
    kill $!
    wait $! || true
}

assert_orrery_serves() {
    curl -fsS localhost:2379/metrics | grep -c ^orrery_
    has_value greeting hello
    etcdctl put migrated yes
}

assert_etcd_serves() {
    curl -fsS localhost:2379/metrics | grep -c ^go_
    has_value migrated yes
}

assert_adopted() {
    assert_orrery_serves
    test -d restored.etcd/etcd-before-orrery
}
