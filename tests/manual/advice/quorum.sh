#!/bin/bash
# Outages of the whole cluster.
advised_cluster

for member in m1 m2 m3; do kill_member $member; done
found no-member 'Start the members'
start_member m1
found no-quorum 'Start the other voters'
start_member m2
start_member m3
resolved no-member no-quorum

# With m3 down, every acknowledged write is also at m1.
export ETCDCTL_ENDPOINTS=127.0.0.1:2379
kill_member m3
wait_for_write
wait_for_write
kill_member m2
found no-quorum 'If their data is lost'
asks_for_consent() { [[ $(follow 1 2>&1) == *--accept-data-loss* ]]; }
eventually asks_for_consent
eventually eval "$(quoted 1) --accept-data-loss"
resolved no-quorum

ETCDCTL_ENDPOINTS+=,127.0.0.2:2379,127.0.0.3:2379
found former-member 'before the forced recovery'
fails grep 'Start the' status.json
export ETCDCTL_ENDPOINTS=127.0.0.1:2379
found sole-voter 'add two voters'
follow_page
resolved former-member sole-voter
