#!/bin/bash
# Links, disks and regions of a local multi-region cluster.
orrery up --regions eastus,eastus2,centralus
export ETCDCTL_CACERT=_output/ca.crt ETCDCTL_CERT=_output/etcdclient.crt ETCDCTL_KEY=_output/etcdclient.key
ETCDCTL_ENDPOINTS=$(etcdctl member list --endpoints https://127.0.0.1:23790 -w json | jq -r '[.members[].clientURLs[0]] | join(",")')
export ETCDCTL_ENDPOINTS
start_writer

inject() {
    orrery chaos "$@" --for 5m &
    fault=$!
}

repair() {
    kill "$fault"
    wait "$fault" || true
}

inject cut-link eastus2-0 centralus-0
found link-down 'Check the network'
repair
resolved link-down

inject slow centralus
found link-slow 'Check the network'
repair
resolved link-slow

eventually etcdctl member add spare --learner --peer-urls=https://127.0.0.1:1 >added.txt
spare=$(awk '/^Member/ { print $2 }' added.txt)
found learner
inject isolate centralus
found partition 'Check the network'
eventually etcdctl member remove "$spare"
found member-lists-differ 'Fix its links'
repair
resolved partition member-lists-differ

orrery region offline centralus
found region-offline
follow 1
resolved region-offline

orrery region configure --failback automatic --failback-after 1h
inject lose-region eastus
found leader-outside-write-region 'Repair that region'
repair
found leader-outside-write-region 'To move it now'
eventually follow 1
resolved leader-outside-write-region

orrery region configure --enable-automatic-failover=false
inject lose-region eastus
found no-leader 'Automatic failover is off'
eventually follow 1 REGION=eastus2
wait_for_write
repair
resolved no-leader

inject hang-disk centralus-0
found disk-stalled 'resumes when the disk does'
repair
resolved disk-stalled

inject slow-disk centralus-0 --by 800ms
found disk-slow 'use a faster one'
repair
resolved disk-slow
