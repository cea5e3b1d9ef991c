# Python's grpcio, whose C core also serves C++, Ruby and PHP.
# shellcheck shell=bash disable=SC2034,SC2154
# shellcheck source=tests/clients/cluster.bash
. "$suites_dir/cluster.bash"
needs=(go python3 openssl)

fetch() {
    build_mock
    pip_install grpcio==1.86.1
}

run() {
    start_cluster
    try grpcio "$cache/venv/bin/python" "$suites_dir/python/client.py" -- "${grpc_targets[@]}" \
        tls+ipv4:127.0.0.1:2479,127.0.0.2:2479
    try_redirects grpcio put=fails,get=fails,watch=fails,keep-alive=fails \
        "$cache/venv/bin/python" -B "$suites_dir/python/redirected.py"
}
