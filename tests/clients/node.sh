# Node's @grpc/grpc-js, and etcd3, which is built on it.
# shellcheck shell=bash disable=SC2034,SC2154
# shellcheck source=tests/clients/cluster.bash
. "$suites_dir/cluster.bash"
needs=(go node npm openssl)

fetch() {
    build_mock
    npm install --prefix . --silent --ignore-scripts --no-audit --no-fund --save-exact \
        @grpc/grpc-js@1.14.7 @grpc/proto-loader@0.8.1 etcd3@1.1.2
}

run() {
    start_cluster
    export NODE_PATH=$cache/node_modules
    try grpc-js node "$suites_dir/node/client.cjs" grpc-js -- "${grpc_targets[@]}"
    try etcd3 node "$suites_dir/node/client.cjs" etcd3 -- "${urls[@]}" 127.0.0.1:2379 "$three" 'unix://DIR/m1.sock'
    try_redirects etcd3 put=moves,get=moves,watch=moves,keep-alive=moves node "$suites_dir/node/redirected.cjs"
}
