#!/bin/bash
# From 83e05e3: store 1, log 1, commands 2, and data directories 1 and 2.
create() {
    echo ETCD_ROLE=witness >>m3.env
    start_members
    write_to_store_and_log
}
show() { etcdctl member list; }

open_fixture witness 2
# The write needs the witness's vote and log.
stop_member m2
assert_write_survives_restart
