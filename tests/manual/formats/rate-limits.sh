#!/bin/bash
# From 6b24d98: commands 5, and backup 1.
create() {
    one_member
    openssl rand -hex 32 >backup.key
    set_all ETCD_BACKUP_TO=file:///proc/self/cwd/m1.backup ETCD_BACKUP_KEY_FILE=backup.key
    mkdir m1.backup
    start_members
    write_to_store_and_log
    orrery rate-limit set --tenant shop --prefixes /shop/ --throughput 4000
    wait_for_backup
}
show() { orrery rate-limit show -w json | jq -S .budgets; }

open_fixture rate-limits 5
stop_member m1
rm -r m1.orrery m1.backup
tar --extract --no-same-owner --file "${here:?}/../fixtures/data/rate-limits.tar.gz" m1.backup
orrery backup restore --backup "file://$PWD/m1.backup" --backup-key-file backup.key --name m1 --data-dir m1.orrery \
    --initial-advertise-peer-urls http://127.0.0.1:2380 --initial-cluster m1=http://127.0.0.1:2380
start_members
has_value /store/key 'value 3'
has_value /log/leased value
