#!/bin/bash
# A cluster grows onto a volume that was kept from before a restore.
advised_cluster run_section operate/backup 'Configure the members'
export ETCDCTL_ENDPOINTS=127.0.0.1:2379
orrery members set m1
is_removed() { [[ $(curl -s 127.0.0.2:2379/readyz) == *removed* ]]; }
eventually is_removed
stop_member m2
stop_member m3
orrery capacity set --quota 100MiB

# Writes after the end of the backup would be lost by design.
ETCDCTL_ENDPOINTS=127.0.0.9:2379 share_client_settings
sleep 4
etcdctl put last write
wait_for_backup
kill_member m1
mv m1.orrery m1.lost
printf '%s\n' ETCD_MEMBERS=m1=http://127.0.0.1:2380 ETCD_RESTORE=latest >>m1.env
start_member m1
wait_healthy
json_matches '.members[0].quotaBytes == 104857600' orrery capacity show
eventually jq -e '.format == 9' m1.orrery/member/orrery.json

orrery members set --if-needed m1,m2
start_member m2
found member-missing --endpoints
ETCDCTL_ENDPOINTS+=,127.0.0.2:2379
found cluster-ids-differ 'stop it'
stop_member m2
follow 1 DATA_DIR=m2.orrery
start_member m2
resolved cluster-ids-differ member-missing
test -d m2.orrery.old/member/state
