#!/bin/bash
# The CORRUPT alarm. Members never raise it, but a client can.
advised_cluster

id=$(printf %u "0x$(member_id m3)")
curl -fsS http://127.0.0.1:2379/v3/maintenance/alarm -d "{\"action\": \"ACTIVATE\", \"alarm\": \"CORRUPT\", \"memberID\": \"$id\"}"
export ETCDCTL_ENDPOINTS=127.0.0.1:2379,127.0.0.2:2379
stop_member m2
found alarm 'start the other members first'
fails grep 'gone for good' status.json
(found no-backup 'Wait until all members are up')
start_member m2
found alarm 'then replace it'
eventually follow 1
stop_member m3
mv m3.orrery m3.failed
start_member m3
eventually has_voters 3
resolved alarm
