# Java's jetcd, in the version that tests/jetcd/pom.xml names. It has no Unix sockets, and
# refuses IPv6 addresses before it connects.
# shellcheck shell=bash disable=SC2034,SC2154
# shellcheck source=tests/clients/cluster.bash
. "$suites_dir/cluster.bash"
needs=(go mvn javac openssl)

fetch() {
    build_mock
    mvn -q -B -f "$suites_dir/../jetcd/pom.xml" dependency:build-classpath -Dmdep.outputFile="$PWD/classpath"
    javac -Xlint:all,-classfile,-path -Werror -cp "$(cat classpath)" -d classes "$suites_dir/java/"*.java
}

run() {
    start_cluster
    local url without_ipv6=()
    for url in "${urls[@]}"; do [[ $url == *::1* ]] || without_ipv6+=("$url"); done
    local java=(java -XX:TieredStopAtLevel=1 -cp "$cache/classes:$(cat "$cache/classpath")")
    try jetcd "${java[@]}" Endpoint -- "${without_ipv6[@]}" "ip:///$three" dns:///all.test:2379
    try_redirects jetcd put=fails,get=moves,watch=moves,keep-alive=moves "${java[@]}" Redirected
}
