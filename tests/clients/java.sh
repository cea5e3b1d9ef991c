# Java's jetcd, in the version that tests/jetcd/pom.xml names. It has no Unix sockets, and
# refuses IPv6 addresses before it connects.
# shellcheck shell=bash disable=SC2034,SC2154
# shellcheck source=tests/clients/cluster.bash
. "$suites_dir/cluster.bash"
needs=(mvn javac openssl)

fetch() {
    mvn -q -B -f "$suites_dir/../jetcd/pom.xml" dependency:build-classpath -Dmdep.outputFile="$PWD/classpath"
    javac -Xlint:all,-classfile,-path -Werror -cp "$(cat classpath)" -d classes "$suites_dir/java/Endpoint.java"
}

run() {
    start_cluster
    local url without_ipv6=()
    for url in "${urls[@]}"; do [[ $url == *::1* ]] || without_ipv6+=("$url"); done
    try jetcd java -XX:TieredStopAtLevel=1 -cp "$cache/classes:$(cat "$cache/classpath")" Endpoint -- \
        "${without_ipv6[@]}" "ip:///$three" dns:///all.test:2379
}
