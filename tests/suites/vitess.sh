# Vitess' topology service. The tests start `etcd` themselves, also with client certificates.
# shellcheck shell=bash disable=SC2034,SC2154
needs=(go)

fetch() {
    go_module vitess.io/vitess@v0.24.4
    go_test_build go/vt/topo/etcd2topo
}

run() {
    # That test is about the command vtctldclient, which takes most of Vitess to build.
    go_test_run go/vt/topo/etcd2topo -test.skip TestEtcd2TopoGetTabletsPartialResults
}
