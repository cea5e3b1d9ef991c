#!/bin/bash
# Peers with automatic certificates.
automatic_certificates() {
    sed -i '/:2380/s|http://|https://|g' m?.env
    set_all ETCD_PEER_AUTO_TLS=true
}
advised_cluster automatic_certificates
require_quorum

found peers-unverified
follow_page
resolved peers-unverified
