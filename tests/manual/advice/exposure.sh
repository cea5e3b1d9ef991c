#!/bin/bash
# A cluster without TLS and authentication.
advised_cluster set_all ETCD_BCRYPT_COST=4
require_quorum

found no-authentication 'Give all clients credentials'
follow_page
act_as_root
resolved no-authentication

found no-tls
follow_page
resolved no-tls

unset ETCDCTL_USER ETCDCTL_PASSWORD
found checks-skipped '--user root'
act_as_root
resolved checks-skipped

# Without --client-cert-auth, a certificate names no user at m3.
restart_with --client-cert-auth=false m3
unset ETCDCTL_USER ETCDCTL_PASSWORD
found access-denied '--user root'
act_as_root
resolved access-denied
