#!/bin/bash

# Fails if the leader's clock was not yet confirmed, so that the time is not covered.
write_around_restore_point() {
    etcdctl put greeting hello
    restore_to=$(date -u +%FT%T.%3NZ)
    etcdctl put greeting overwritten
    wait_for_backup
    orrery backup restore --backup "file://$PWD/backup" --backup-key-file backup.key \
        --to "$restore_to" --dry-run
}

overwrite_key_after_restore_point() {
    cluster_with_backup
    eventually write_around_restore_point
}
