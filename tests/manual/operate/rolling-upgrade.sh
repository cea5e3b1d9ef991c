#!/bin/bash
# The test has only one binary, so members with the old store format stand in for the old release.

cluster_with_store_format_1() {
    ETCD_STORE_FORMAT=1 example_cluster
    eventually has_store_formats '[1, 1, 1]'
}

has_store_formats() {
    json_matches ".members | sort_by(.name) | map(.storeFormat) == $1" orrery upgrade check
}

assert_converted() {
    has_store_formats '[2, 2, 2]'
    assert_cluster_intact
}

assert_converted_back() {
    eventually has_store_formats '[1, 2, 2]'
    assert_cluster_intact
}
