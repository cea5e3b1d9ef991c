#!/bin/bash
# Wrong ports and names.
advised_cluster

stop_member m3
echo ETCD_LISTEN_PEER_URLS=http://127.0.0.3:2390 >>m3.env
start_member m3
found link-one-way --listen-peer-urls
restart_with --listen-peer-urls=http://127.0.0.3:2380 m3
resolved link-one-way

# Only this mount namespace sees the files, and no name server is asked.
echo '127.0.0.1 localhost' >hosts
echo 'hosts: files' >nsswitch.conf
mount --bind hosts /etc/hosts
mount --bind nsswitch.conf /etc/nsswitch.conf
ETCDCTL_ENDPOINTS+=,m1.invalid:2379
found name-unresolved 'correct the DNS record'
echo '127.0.0.1 m1.invalid' >>hosts
resolved name-unresolved

# All members move at once, and find each other through --members.
for member in m1 m2 m3; do stop_member $member; done
sed -i 's/:2380/:2480/g' m?.env
found no-member 'Start the members'
for member in m1 m2 m3; do start_member $member; done
resolved no-member
