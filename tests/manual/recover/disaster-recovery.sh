#!/bin/bash

survivor_has_no_leader() {
    curl -fsS 127.0.0.1:2379/metrics | grep '^etcd_server_has_leader 0'
}

lose_quorum() {
    cluster_with_backup
    ETCDCTL_ENDPOINTS=127.0.0.1:2379 has_value greeting hello
    kill_member m2
    kill_member m3
    eventually survivor_has_no_leader
}

keep_one_directory() {
    for member in m1 m2 m3; do kill_member $member; done
    rm -r m[23].orrery m[23].lost
}

add_members_again() {
    run_section recover/disaster-recovery 'Add the other members'
    assert_recovered
}

lose_all_members() {
    run_section operate/backup 'Save a snapshot'
    for member in m1 m2 m3; do
        kill_member $member
        rm -r $member.orrery
    done
}

assert_recovered() {
    eventually has_voters 3
    assert_cluster_intact
    json_matches '.header.revision > 1000000000' etcdctl get greeting
}
