#!/bin/bash
# From 6b24d98: commands 4.
create() {
    one_member
    start_members
    start_source
    orrery migrate connect --name old --source-endpoints http://127.0.0.9:2379 --standby --prefix /source/
    eventually has_value /source/leased value
    write_keys /source/forwarded
    eventually orrery migrate cutover --name old
    write_keys /source/local
}
show() { orrery migrate list -w json | jq -c '[.. | objects | .standby.prefix? // empty]'; }

KEYS=/source/ open_fixture prefix 4
