#!/bin/bash
# From 6b24d98: store 2, and commands 3. The source is down when the data is opened.
create() {
    one_member
    start_members
    start_source
    orrery migrate connect --name old --source-endpoints http://127.0.0.9:2379 --standby
    eventually has_value /source/leased value
    write_keys /forwarded
    eventually orrery migrate cutover --name old
    write_keys /local
}
show() { orrery migrate list -w json | jq -c '[.. | objects | select(.standby?) | .name]'; }

open_fixture standby 3
assert_write_survives_restart
