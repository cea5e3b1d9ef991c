# etcd's Go client, in each release that is in use.
# shellcheck shell=bash disable=SC2034,SC2154
# shellcheck source=tests/clients/cluster.bash
. "$suites_dir/cluster.bash"
needs=(go openssl)

# build NAME MODULE@VERSION PACKAGE: with the versions of gRPC and all else that the release names.
build() {
    rm -rf "$1/redirected"
    cp -rT "$suites_dir/go" "$1"
    sed -i "s,go.etcd.io/etcd/client/v3,$3," "$1"/*.go "$1"/redirected/*.go
    printf 'module client\n\ngo 1.27.0\n\nrequire %s\n' "${2/@/ }" >"$1/go.mod"
    go -C "$1" build -mod=mod -trimpath -ldflags='-s -w' -o client .
    go -C "$1" build -mod=mod -trimpath -ldflags='-s -w' -o redirected-client ./redirected
}

fetch() {
    # 3.4's tags are no module versions. This is v3.4.13, as Kubernetes 1.19 to 1.21 require it.
    build 3.4.13 go.etcd.io/etcd@v0.5.0-alpha.5.0.20200910180754-dd1b699fc489 go.etcd.io/etcd/clientv3
    for version in 3.5.0 3.5.36 3.6.17; do
        build $version go.etcd.io/etcd/client/v3@v$version go.etcd.io/etcd/client/v3
    done
    go -C "$suites_dir/go" build -trimpath -ldflags='-s -w' -o "$cache/3.7/client" .
    go -C "$suites_dir/../interop" test -c -trimpath -o "$cache/interop.test"
}

run() {
    start_cluster
    local all=("${urls[@]}" 127.0.0.1:2379 "$three" '[::1]:23791' one.test:2379 'https://[::1]:24791'
        unix://m1.sock 'unix://DIR/m1.sock' 'unix://m1.sock,unix://m2.sock' unixs://localhost:1)
    try 'Go 3.4.13' "$cache/3.4.13/client" -- "${all[@]}"
    for version in 3.5.0 3.5.36 3.6.17 3.7; do
        try "Go $version" "$cache/$version/client" -- "${all[@]}" unix:m1.sock
    done
    # etcd does not redirect, so there is no result to compare. `make interop` runs these tests with 3.7.
    [ "$server" = orrery ] || return 0
    for version in 3.4.13 3.5.0 3.5.36 3.6.17; do
        echo "=== redirection of Go $version"
        ORRERY_BIN=$(realpath bin/etcd) REDIRECTED_CLIENT=$cache/$version/redirected-client \
            "$cache/interop.test" -test.v -test.run '^TestRedirection$'
    done
}
