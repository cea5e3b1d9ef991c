#!/bin/bash
# This release has no backup.
as_released example_cluster
write_released_data

# After a crash, the log has all of a member's data. Without it, the member must not start empty.
cp -a m1.orrery crashed.orrery
rm -r crashed.orrery/log
fails orrery --data-dir crashed.orrery --listen-client-urls http://127.0.0.9:2379 --advertise-client-urls http://127.0.0.9:2379 \
    --listen-peer-urls http://127.0.0.9:2380 2>refusal
grep 'the Raft log in .* is missing' refusal

upgrade_stopped
