#!/bin/bash
# Setup and assertions for docs/operate/change-tls.md.

plaintext_cluster() {
    configure_cluster
    use_members_flag
    start_cluster
    start_writer
    require_quorum
}

# connects PORT CERTIFICATE
connects() {
    curl -fsS --cacert certs/ca.crt --cert "$2.crt" --key "$2.key" "https://127.0.0.1:$1/version"
}

assert_only_tls() {
    assert_no_write_lost
    json_matches '[.members[] | .peerURLs[], .clientURLs[]] | all(startswith("https:"))' etcdctl member list
    fails curl -fsS http://127.0.0.1:2379/version
    fails curl -fsS --cacert certs/ca.crt https://127.0.0.1:2379/version
    cp -r certs first-certs
}

assert_only_new_ca() {
    assert_no_write_lost
    connects 2379 certs/etcdclient
    connects 2380 certs/peer
    fails connects 2379 first-certs/etcdclient
    fails connects 2380 first-certs/peer
}

cluster_with_automatic_certificates() {
    for member in m1 m2 m3; do kill_member $member; done
    sed -i '/^ETCD_PEER_/d' m?.env
    set_all ETCD_PEER_AUTO_TLS=true
    start_cluster
}
