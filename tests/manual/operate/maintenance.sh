#!/bin/bash

# Inherited by all members.
export ETCD_QUOTA_BACKEND_BYTES=4MiB

assert_compacted() {
    fails etcdctl get greeting --rev 1 2>error
    grep 'required revision has been compacted' error
}

exceed_quota() {
    local n=0
    while openssl rand -hex 250000 | etcdctl put /scratch/$n 2>error; do n=$((n + 1)); done
    grep 'database space exceeded' error
    eventually json_matches '.alarms | length > 0' etcdctl alarm list
}

assert_writable() {
    openssl rand -hex 250000 | etcdctl put large
}

assert_four_voters() {
    eventually has_voters 4
}
