#!/bin/bash

# get_version PORT [CERTIFICATE]
get_version() {
    curl -fsS --cacert certs/ca.crt ${2:+--cert "certs/$2.crt" --key "certs/$2.key"} \
        "https://127.0.0.1:$1/version"
}

assert_mutual_tls() {
    has_voters 3
    get_version 2379 etcdclient
    fails get_version 2379
    get_version 2380 peer
    fails get_version 2380 etcdclient
}

assert_access_control() {
    has_value /shop/item 1
    fails etcdctl put /other/item 1 2>error
    grep 'etcdserver: permission denied' error
    cp certs/server.crt old-server.crt
}

serves_current_certificate() {
    openssl s_client -connect 127.0.0.1:2379 -cert certs/etcdclient.crt -key certs/etcdclient.key \
        | openssl x509 | cmp - <(openssl x509 -in certs/server.crt)
}

assert_new_certificate() {
    fails cmp certs/server.crt old-server.crt
    eventually serves_current_certificate
    has_value /shop/item 1
}
