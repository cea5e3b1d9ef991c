#!/bin/bash

corrupt_member() {
    openssl rand -hex 32 >join.token
    export ETCD_JOIN_TOKEN_FILE=join.token
    example_cluster
    stop_member m3
    find m3.orrery/member/state -name '*.sst' -exec shred --exact --iterations=1 {} +
    [ "$VARIANT" = production ] || echo ETCD_JOIN=http://127.0.0.1:2380,http://127.0.0.2:2380 >>m3.env
    start_member m3
}

assert_repaired() {
    eventually has_voters 3
    eventually hashes_agree
}
