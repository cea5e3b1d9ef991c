#!/bin/bash
# The backup, and corrupt data.
advised_cluster set_all ETCD_SCRUB_INTERVAL=2s
openssl rand -hex 32 >backup.key

found no-backup
restart_with "$(quoted 1 "URL=file://$PWD/backup" FILE=backup.key)" m1 m2 m3
resolved no-backup backup-failing

mv backup unmounted
touch backup
found backup-failing 'check the store'
fails follow 1
rm backup
mv unmounted backup
resolved backup-failing

# A corrupt member replaces itself only once all others are up.
put_random /cold/key 500000
etcdctl defrag --cluster
stop_member m2
largest=$(find m3.orrery/member/state -name '*.sst' -size +400k -o -name '*.blob' -size +400k | head -n 1)
dd if=/dev/urandom of="$largest" bs=1k seek=200 count=1 conv=notrunc
found member-corrupt 'replaces itself'
start_member m2
resolved member-corrupt
ls -d m3.orrery/damaged-*
