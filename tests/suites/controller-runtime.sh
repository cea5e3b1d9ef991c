# controller-runtime's client and cache, under envtest, which starts `etcd` and a kube-apiserver.
# KUBEBUILDER_ASSETS may name a directory with kube-apiserver and kubectl, to save building them.
# shellcheck shell=bash disable=SC2034,SC2154
needs=(go python3)
packages=(pkg/client pkg/cache)

fetch() {
    go_module sigs.k8s.io/controller-runtime@v0.25.3
    for package in "${packages[@]}"; do go_test_build "$package"; done
    local programs
    programs=${KUBEBUILDER_ASSETS:-$("$here/../kubernetes/build.sh")}
    ln -sfn "$programs" kubernetes
}

run() {
    export TEST_ASSET_ETCD=$PWD/bin/etcd TEST_ASSET_KUBECTL=$cache/kubernetes/kubectl
    export TEST_ASSET_KUBE_APISERVER=$cache/kubernetes/kube-apiserver
    export KUBEBUILDER_CONTROLPLANE_START_TIMEOUT=5m XDG_CACHE_HOME=$PWD
    # kube-apiserver advertises the address of the default route. This one leads nowhere.
    ip link add local0 type veth peer name local1
    ip address add 192.0.2.1/24 dev local0
    ip link set local0 up
    ip link set local1 up
    ip route add default via 192.0.2.254
    for package in "${packages[@]}"; do
        local report=$PWD/${package//\//-}.xml
        go_test_binary "$package" -ginkgo.seed=1 -ginkgo.no-color -ginkgo.junit-report="$report" || true
        record_junit "$report"
    done
}
