# The cluster that every client is tested on, and the endpoints of its members.
# shellcheck shell=bash disable=SC2034,SC2154
strict=1

# Member N serves, in the current directory:
#   without TLS   127.0.0.N:2379   [::1]:2379N   unix socket mN.sock
#   with TLS      127.0.0.N:2479   [::1]:2479N   unix socket localhost:N
# The name one.test resolves to the first member, and all.test to all three.
start_cluster() {
    printf '127.0.0.%s\n' '1 localhost one.test all.test' '2 all.test' '3 all.test' >hosts
    mount --bind hosts /etc/hosts
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test \
        -addext 'subjectAltName=DNS:localhost,DNS:one.test,DNS:all.test,IP:::1,IP:127.0.0.1,IP:127.0.0.2,IP:127.0.0.3' \
        -keyout server.key -out server.crt
    export CA_FILE=$PWD/server.crt
    local n
    for n in 1 2 3; do
        client_urls="http://127.0.0.$n:2379,http://[::1]:2379$n,unix://$PWD/m$n.sock,https://127.0.0.$n:2479,https://[::1]:2479$n,unixs://localhost:$n" \
            spawn_member $n 3 etcd --cert-file server.crt --key-file server.key
    done
    retry 120 etcdctl --endpoints "$three" endpoint health
}

three=127.0.0.1:2379,127.0.0.2:2379,127.0.0.3:2379

# Lists of URLs, as etcd's own clients take them.
urls=(
    http://127.0.0.1:2379 "http://${three//,/,http://}" 'http://[::1]:23791'
    'http://[::1]:23791,http://[::1]:23792' http://one.test:2379 http://all.test:2379
    https://one.test:2479 'https://127.0.0.1:2479,https://127.0.0.2:2479'
)

# Targets in gRPC's name syntax. The test programs use TLS for those that begin with "tls+".
grpc_targets=(
    127.0.0.1:2379 '[::1]:23791' one.test:2379 dns:one.test:2379 dns:///all.test:2379
    ipv4:127.0.0.1:2379 "ipv4:$three" 'ipv6:[::1]:23791' 'ipv6:[::1]:23791,[::1]:23792'
    unix:m1.sock 'unix:DIR/m1.sock' 'unix://DIR/m1.sock' tls+one.test:2479 tls+dns:///all.test:2479
)

# try CLIENT COMMAND... -- ENDPOINT...: runs the command once for each endpoint, with DIR replaced
# by the current directory, and records whether it succeeded.
try() {
    local client=$1 command=() endpoint result
    shift
    while [ "$1" != -- ]; do command+=("$1") && shift; done
    for endpoint in "${@:2}"; do
        echo "=== $client $endpoint"
        result=pass
        timeout 60 "${command[@]}" "${endpoint//DIR/$PWD}" || result=fail
        printf '%s\t%s %s\n' $result "$client" "$endpoint" >>"$results"
    done
}

build_mock() {
    go -C "$suites_dir/degraded" build -trimpath -ldflags='-s -w' -o "$cache/degraded" .
}

# try_redirects CLIENT OPERATION=OUTCOME,... COMMAND...: records whether the client reacts to a
# redirect as docs/reference/clients.md says. degraded/main.go describes the mock and the outcomes.
try_redirects() {
    local expected result
    for expected in ${2//,/ }; do
        echo "=== $1 redirected: $expected"
        result=pass
        "$cache/degraded" "${expected%=*}" "${expected#*=}" "${@:3}" || result=fail
        printf '%s\t%s redirected: %s\n' $result "$1" "$expected" >>"$results"
    done
}
