#!/bin/bash
# A release that reports another version, and one that accepted a PEM file as its master key.
configure_cluster
PATH=$EARLIER_BIN/0.2.0-preview:$PATH start_cluster
start_writer
openssl genpkey -algorithm ed25519 -out master.key

PATH=$EARLIER_BIN/0.2.0:$PATH restart_with --encryption-key-file=master.key m1
found releases-differ 'Finish the rolling upgrade'
PATH=$EARLIER_BIN/0.2.0:$PATH restart_with --encryption-key-file=master.key m2 m3
resolved releases-differ

for m in m1 m2 m3; do stop_member $m; done
for m in m1 m2 m3; do start_member $m; done
wait_healthy
require_quorum
found master-key-weak
follow_page
restart_with '' m1 m2 m3
resolved master-key-weak
