#!/bin/bash
# Members that return after a forced recovery.
# shellcheck source=tests/manual/recover/split-brain.sh
. "${here:?}/recover/split-brain.sh"
configure_cluster
use_members_flag
start_cluster
split_cluster
ETCDCTL_ENDPOINTS=127.0.0.1:2379 start_writer

# One endpoint of the former cluster is enough.
ETCDCTL_ENDPOINTS=127.0.0.2:2379 found split-brain
found split-brain 'has excluded m2, m3'
jq -e '.findings[0].severity == "critical"' status.json
follow_page
resolved split-brain
assert_one_cluster_with_all_writes
