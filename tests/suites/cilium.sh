# Cilium's kvstore: locks, leases, paginated lists and watches.
# shellcheck shell=bash disable=SC2034,SC2154
needs=(go)
packages=(pkg/kvstore pkg/kvstore/store pkg/kvstore/allocator)

fetch() {
    go_module github.com/cilium/cilium@v1.20.5
    for package in "${packages[@]}"; do go_test_build "$package"; done
}

run() {
    start_member http://127.0.0.1:4002
    for package in "${packages[@]}"; do INTEGRATION_TESTS=true go_test_run "$package"; done
}
