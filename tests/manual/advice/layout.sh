#!/bin/bash
# The number and the placement of the voters.
configure_cluster
set_all ETCD_REGION=east ETCD_ZONE=1
echo ETCD_ZONE=2 >>m2.env
start_cluster
start_writer

# add_learner NUMBER ZONE
add_learner() {
    eventually etcdctl member add "m$1" --learner "--peer-urls=http://127.0.0.$1:2380" >added.txt
    { sed "s/m1/m$1/; s/127.0.0.1/127.0.0.$1/" m1.env; grep ^ETCD_ added.txt | tr -d '"'; echo "ETCD_ZONE=$2"; } >"m$1.env"
    start_member "m$1"
}

found majority-in-zone 'Add a voter in another zone, and then remove one'
add_learner 5 3
found learner
eventually follow 1
resolved learner
export ETCDCTL_ENDPOINTS=127.0.0.1:2379,127.0.0.2:2379
share_client_settings
remove_member m3
resolved majority-in-zone

remove_member m5
found even-voters
follow_page
resolved even-voters
