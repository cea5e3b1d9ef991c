#!/bin/bash
# Members that are down, missing or not yet promoted.
advised_cluster

kill_member m3
found member-down 'Start the process'
start_member m3
resolved member-down

kill -STOP "$(cat m3.pid)"
found member-unresponsive 'Check its process'
kill -CONT "$(cat m3.pid)"
resolved member-unresponsive

kill_member m3
found member-down 'replaces itself'
mv m3.orrery m3.failed
start_member m3
resolved member-down
eventually has_voters 3

# m3 is gone for good, and a replacement arrives.
kill_member m3
found member-down 'gone for good'
follow 1
removal=$fix
found former-member 'Take it out of the endpoints'
ETCDCTL_ENDPOINTS=127.0.0.1:2379 resolved member-down former-member
mv m3.orrery m3.lost
start_member m3
(found member-waiting)
fix=$removal follow 2
resolved member-waiting
eventually has_voters 3

orrery members set m1,m2
found member-waiting
fix=$(jq -r '.findings[] | select(.code == "member-waiting").message' status.json)
until [[ $fix == *'orrery members set'* ]]; do fix=$(curl -s 127.0.0.3:2379/readyz); done
stop_member m3
$(quoted 1) m1,m2,m3
found member-missing 'Start them'
start_member m3
resolved member-missing member-waiting
