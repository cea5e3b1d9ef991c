#!/bin/bash
# From fcf7ea10: commands 7.
create() {
    one_member
    start_members
    write_to_store_and_log
    orrery members set m1
}
show() { etcdctl member list; }

open_fixture wanted-members 7
assert_write_survives_restart
