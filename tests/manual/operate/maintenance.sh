#!/bin/bash

# Inherited by all members.
export ETCD_QUOTA_BACKEND_BYTES=4MiB

assert_compacted() {
    fails etcdctl get greeting --rev 1 2>error
    grep 'required revision has been compacted' error
}

exceed_quota() {
    local n=0
    [ "$VARIANT" = example ] || { kill_member m3; eventually etcdctl put greeting hello; }
    while openssl rand -hex 250000 | etcdctl put /scratch/$n 2>error; do n=$((n + 1)); done
    grep 'database space exceeded' error
    eventually json_matches '.alarms | length > 0' etcdctl alarm list
}

assert_writable() {
    openssl rand -hex 250000 | etcdctl put large
    [ "$VARIANT" = example ] || { start_member m3; wait_healthy; }
}

assert_larger_quota() {
    eventually json_matches '.members | length == 3 and all(.quotaBytes == 268435456)' orrery capacity show
    for n in {1..20}; do openssl rand -hex 250000 | etcdctl put "/more/$n"; done
}

assert_four_voters() {
    eventually has_voters 4
}
