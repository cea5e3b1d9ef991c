#!/bin/bash
# A store that outgrows its quota.
advised_cluster set_all ETCD_QUOTA_BACKEND_BYTES=8MiB

grow() { put_random "/scratch/$RANDOM$RANDOM" "$1"; }

until status_matches 'any(.findings[]; .code == "quota-nearly-full")'; do grow 700000; done
found quota-nearly-full
follow 1
resolved quota-nearly-full

# The advice also holds while a member is down.
orrery capacity set --quota 12MiB
kill_member m3
wait_for_write
while grow 1000000; do :; done
found alarm 'capacity set'
follow 1
follow 2
grow 1000000
start_member m3
resolved alarm

orrery capacity set --quota 32MiB
(for _ in {1..300}; do grow 10000 || true; sleep 1; done) &
found quota-filling
follow 1
resolved quota-filling

put_random /limited/key 1000
orrery rate-limit set --limit /limited/ --max-keys 1
found prefix-quota
follow 1 COUNT=100 SIZE=1MB
resolved prefix-quota
