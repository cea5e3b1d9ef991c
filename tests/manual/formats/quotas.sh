#!/bin/bash
# From fcf7ea10: commands 6.
create() {
    one_member
    start_members
    write_to_store_and_log
    orrery rate-limit set --limit /log/ --max-keys 2
}
show() { orrery rate-limit show -w json | jq -S .budgets; }

open_fixture quotas 6
fails etcdctl put /log/third value
assert_write_survives_restart
