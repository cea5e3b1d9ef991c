#!/bin/bash

cluster_with_bound() {
    configure_cluster
    set_all ETCD_CLOCK_ERROR_BOUND=1ms
    start_cluster
}

has_read_locally() {
    etcdctl get greeting && curl -fsS 127.0.0.2:2379/metrics | grep '^orrery_local_read_indexes_total [1-9]'
}

assert_local_reads() {
    eventually has_read_locally
    eventually orrery read-mode show
}
