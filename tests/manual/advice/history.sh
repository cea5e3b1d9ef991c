#!/bin/bash
# A history that is never compacted, auditing that a restore has ended, and a lost migration source.
configure_cluster
for member in m1 m2 m3; do echo ETCD_AUDIT_LOG_DIR=$member.audit >>$member.env; done
start_cluster
curl -fsS --parallel -d '{"key":"YQ=="}' 'http://127.0.0.1:2379/v3/kv/put?[1-10100]' >/dev/null 2>curl.log
start_writer
found no-compaction
follow 1
resolved no-compaction

start_etcd() {
    etcd --listen-client-urls http://127.0.0.8:2379 --advertise-client-urls http://127.0.0.8:2379 \
        --listen-peer-urls http://127.0.0.8:2380 2>>etcd.log &
    echo $! >etcd.pid
}
start_etcd
eventually orrery migrate connect --name old --source-endpoints http://127.0.0.8:2379
kill_member etcd
found migration-failing
[[ $(follow 1) == *Offline* ]]
start_etcd
resolved migration-failing

found audit-disabled
follow 1
resolved audit-disabled
ETCDCTL_ENDPOINTS=127.0.0.9:2379 share_client_settings
sleep 4
run_section operate/backup 'Save a snapshot'
for member in m1 m2 m3; do
    stop_member $member
    mv $member.orrery $member.old
done
run_section recover/disaster-recovery 'Restore from a snapshot file'
found audit-ended
eventually follow 1
resolved audit-ended
