#!/bin/bash
# Disks that other files fill.
small_disks() {
    mkdir disk audit
    mount -t tmpfs -o size=600m tmpfs disk
    mount -t tmpfs -o size=4m tmpfs audit
    printf '%s\n' ETCD_DATA_DIR=disk/m3.orrery ETCD_AUDIT_LOG_DIR=audit >>m3.env
}
advised_cluster small_disks

(for _ in {1..300}; do head -c 500000 /dev/zero >>disk/growing; sleep 1; done) &
growth=$!
found disk-filling 'Enlarge the disk'
mount -o remount,size=60g disk
resolved disk-filling
kill $growth
mount -o remount,size=600m disk

fill_disk disk 50
found disk-full 'move other files off it'
found alarm 'Free space on its disk'
stop_member m3
openssl rand -hex 32 >master.key
echo ETCD_ENCRYPTION_KEY_FILE=master.key >>m3.env
start_member m3
found encryption-stalled 'Free disk space'
found alarm 'Free space on its disk'
mv disk/other other
eventually status_matches 'all(.findings[]; .code != "disk-full")'
follow 1
resolved disk-full alarm encryption-stalled

orrery audit enable
# The audit log may grow between measuring and filling.
eventually fill_disk audit 0
found audit-failing 'Free space in --audit-log-dir'
mv audit/other other
resolved audit-failing
orrery audit verify audit
