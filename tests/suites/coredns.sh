# CoreDNS' etcd plugin. Its package ./test is left out: it forwards to a public resolver.
# shellcheck shell=bash disable=SC2034,SC2154
needs=(go)

fetch() {
    go_module github.com/coredns/coredns@v1.15.0
    go_test_build plugin/etcd -tags etcd
}

run() {
    start_member http://127.0.0.1:2379
    go_test_run plugin/etcd
}
