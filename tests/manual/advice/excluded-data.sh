#!/bin/bash
# A split brain that ends by itself, because the excluded members reach the survivor.
# shellcheck source=tests/manual/recover/split-brain.sh
. "${here:?}/recover/split-brain.sh"
configure_cluster
use_members_flag
start_cluster
split_cluster
stop_member m1
start_member m1
eventually status_matches '[.findings[].message | select(contains("the only copy"))] | join("") | contains(".2:") and contains(".3:")'
ETCDCTL_ENDPOINTS=127.0.0.1:2379 start_writer

# A later removal must neither delete that data, nor count as forced.
for wanted in m1,m2,m3=3 m1,m3=2 m1,m2,m3=3; do
    orrery members set "${wanted%=*}"
    eventually has_voters "${wanted#*=}"
done
found excluded-data m3.lost
follow 1
found excluded-data m2.lost
follow 1
follow_page
resolved excluded-data
assert_former_write_saved
