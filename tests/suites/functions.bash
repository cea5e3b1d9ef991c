# Functions for the suites; run.sh describes the variables.
# shellcheck shell=bash disable=SC2154

# Runs a command until it succeeds, for at most this many seconds.
retry() {
    local deadline=$((SECONDS + $1))
    shift
    until "$@"; do
        [ $SECONDS -lt $deadline ] || { echo "timeout: $*" >&2; return 1; }
        sleep 0.5
    done
}

# spawn_member NUMBER COUNT COMMAND...: starts one of COUNT members, with the address 127.0.0.NUMBER, in
# the background. It serves clients on port 2379, or at $client_urls.
spawn_member() {
    local url=http://127.0.0.$1 peers
    peers=$(seq "$2" | sed 's|.*|m&=http://127.0.0.&:2380|' | paste -sd,)
    local clients=${client_urls:-$url:2379}
    "${@:3}" --name "m$1" --data-dir "m$1" --initial-cluster "$peers" \
        --listen-client-urls "$clients" --advertise-client-urls "${clients%%,*}" \
        --listen-peer-urls "$url:2380" --initial-advertise-peer-urls "$url:2380" >>"m$1.log" 2>&1 &
}

# Starts a cluster of one member, which serves clients at this URL.
start_member() {
    client_urls=$1 spawn_member 1 1 etcd
    retry 120 etcdctl --endpoints "$1" endpoint health
}

# Installs these requirements into ./venv, unless it has them.
pip_install() {
    [ "$(cat venv/installed 2>/dev/null)" != "$*" ] || return 0
    python3 -m venv --clear venv
    venv/bin/pip install --quiet --disable-pip-version-check --no-compile "$@"
    echo "$*" >venv/installed
}

# go_module PATH@VERSION: downloads a module, and links it as ./module. Programs are built inside
# it, with the versions of its own go.mod.
go_module() {
    local dir
    dir=$(go mod download -json "$1" | sed -n 's/^\t"Dir": "\(.*\)",$/\1/p')
    [ "$(readlink module)" = "$dir" ] || rm -rf built
    ln -sfn "$dir" module
    mkdir -p built
}

# go_in_module OUTPUT COMMAND ARGUMENT...: builds ./built/OUTPUT, once.
go_in_module() {
    [ ! -x "built/$1" ] || return 0
    echo "building $1" >&2
    go -C "$(realpath module)" "$2" -trimpath -ldflags='-s -w' -o "$cache/built/$1.new" "${@:3}"
    mv "built/$1.new" "built/$1"
}

# go_test_build PACKAGE [FLAG...]: builds the tests of a directory of the module.
go_test_build() {
    go_in_module "${1//\//-}.test" test -c -vet=off "${@:2}" "./$1"
}

# go_test_binary PACKAGE [FLAG...]: runs them in their directory.
go_test_binary() {
    (cd "$cache/module/$1" && "$cache/built/${1//\//-}.test" -test.timeout=25m "${@:2}")
}

# go_test_run PACKAGE [FLAG...]: runs them, and records each test and subtest. Fails if the binary
# did not run to its end.
go_test_run() {
    local log=$PWD/${1//\//-}.log
    go_test_binary "$@" -test.v >"$log" 2>&1 || true
    sed -En "s,^ *--- (PASS|FAIL|SKIP): (.*) \([0-9.]+s\)$,\L\1\E\t$1 \2,p" "$log" >>"$results"
    grep -qx 'PASS\|FAIL' "$log"
}

# Records the tests of a JUnit report.
record_junit() {
    python3 "$here/junit.py" "$1" >>"$results"
}
