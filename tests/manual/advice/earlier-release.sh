#!/bin/bash
# A release that reports another version, and one that accepted a PEM file as its master key.
configure_cluster
PATH=$EARLIER_BIN/0.2.0-preview:$PATH start_cluster
start_writer
require_quorum
openssl genpkey -algorithm ed25519 -out master.key

PATH=$EARLIER_BIN/0.2.0:$PATH restart_with --encryption-key-file=master.key m1
found releases-differ 'Finish the rolling upgrade'
PATH=$EARLIER_BIN/0.2.0:$PATH restart_with --encryption-key-file=master.key m2 m3
resolved releases-differ

restart_with '' m1
fails orrery capacity set --quota 1GiB
restart_with --quota-backend-bytes=8388608 m1
until status_matches 'any(.findings[]; .code == "quota-nearly-full")'; do put_random "/scratch/$RANDOM" 700000; done
found quota-nearly-full 'Restart the members'
restart_with "$(quoted 1 BYTES=1000000000)" m1
resolved quota-nearly-full

restart_with '' m2 m3
found master-key-weak
follow_page
restart_with '' m1 m2 m3
resolved master-key-weak
