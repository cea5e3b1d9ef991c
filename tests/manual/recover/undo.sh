#!/bin/bash

delete_keys() {
    example_cluster
    restore_to=$(etcdctl put /shop/config original -w json | jq .header.revision)
    export restore_to
    etcdctl del --prefix /shop/
    etcdctl put greeting changed
}

assert_only_prefix_restored() {
    has_value /shop/config original
    has_value greeting changed
}
