#!/bin/bash
# Faults and assertions for docs/operate/members.md.

assert_single_member() {
    ETCDCTL_ENDPOINTS=127.0.0.1:2379 has_voters 1
    ETCDCTL_ENDPOINTS=127.0.0.1:2379 has_value greeting hello
}

lose_all_disks() {
    local name
    eventually has_voters 3
    wait_for_backup
    for name in m1 m2 m3; do kill_member $name; done
    rm -r m?.orrery
    for name in m1 m2 m3; do start_member $name; done
    eventually is_waiting_for_restore
}

is_waiting_for_restore() {
    [[ $(curl -s http://127.0.0.2:2379/readyz) == *'has a backup; set --restore'* ]]
}

assert_restored() {
    eventually has_voters 3
    has_value greeting hello
}
