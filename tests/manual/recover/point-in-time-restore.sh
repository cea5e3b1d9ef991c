#!/bin/bash

# Fails if the leader's clock was not yet confirmed, so that the time is not covered.
write_around_restore_point() {
    etcdctl put greeting hello
    restore_to=$(date -u +%FT%T.%3NZ)
    etcdctl put greeting overwritten
    wait_for_backup
    restore_m3 --to "$restore_to" --dry-run >dry-run.txt
}

# restore_m3 FLAG...
restore_m3() {
    local scheme=http
    [ "$VARIANT" != production ] || scheme=https
    orrery backup restore --backup "file://$PWD/backup" --backup-key-file backup.key "$@" --name m3 \
        --initial-advertise-peer-urls $scheme://127.0.0.3:2380 \
        --initial-cluster m1=$scheme://127.0.0.1:2380,m2=$scheme://127.0.0.2:2380,m3=$scheme://127.0.0.3:2380
}

# The flags that a restore prints still give the same cluster after that has begun its own backup.
assert_restored_also_late() {
    local flags cluster
    assert_cluster_intact
    read -ra flags < <(sed -n 's/^Restore the other members with \(.*\)\.$/\1/p' dry-run.txt)
    cluster=$(restore_m3 "${flags[@]}" --data-dir late.orrery -w json | jq -r .cluster)
    { orrery status || true; } | grep "^Cluster $cluster,"
}

overwrite_key_after_restore_point() {
    cluster_with_backup
    [ "$VARIANT" != production ] || export ETCD_ENCRYPTION_KEY_FILE=master.key
    eventually write_around_restore_point
}
