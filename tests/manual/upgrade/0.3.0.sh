#!/bin/bash
# With the log in each of its possible places, there and back twice.
configure_cluster
mkdir -p m1.disk m1.orrery/log
mount --bind m1.disk m1.orrery/log
echo ETCD_WAL_DIR=m2.wal >>m2.env
echo ETCD_WAL_DIR=m3.orrery/member/wal >>m3.env
as_released start_cluster
write_released_data
start_writer
require_quorum

for _ in 1 2; do
    run_section operate/rolling-upgrade Steps
    ls m{1,2,3}.orrery/member/orrery.json
    downgrade_under_load
    all_keys "${revision:?}" | diff released.json -
    eventually hashes_agree --rev "$(current_revision)"
done

# The release may not have saved the commit of its last change, which here enables authentication.
run_section operate/security 'Enable authentication'
for m in m1 m2 m3; do kill_member $m; done
start_member m1
eventually curl -sf http://127.0.0.1:2379/livez
ETCDCTL_USER='' ETCDCTL_PASSWORD='' fails orrery recover --accept-data-loss &>refusal
grep -e 'cannot check its callers' -e 'user name is empty' refusal
fails orrery region list
fails orrery status &>refusal
tr -s ' \n' ' ' <refusal | grep -e 'cannot check its callers' -e 'access is denied'
start_member m2
act_as_root
eventually etcdctl put after upgrade
eventually fails test -e m1.orrery/member/layout-converted
