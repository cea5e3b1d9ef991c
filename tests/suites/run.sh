#!/bin/bash
# Runs other programs' test suites on etcd and on Orrery, and compares them test by test.
#
#   run.sh ORRERY PEERS [SUITE...]   PEERS is a directory with etcd and etcdctl; default: all suites
#   run.sh --fetch [SUITE...]        only downloads and builds
#
# A suite is a file SUITE.sh in SUITES_DIR (default: this directory) that defines two functions:
#   fetch   installs the suite, by version, into the current directory, which is kept as $cache
#   run     runs it in an empty directory, with the server under test as `etcd` in the PATH and
#           only loopback to reach, and appends "pass|fail|skip<TAB>test" lines to $results
# It may set `needs` to the programs without which it is skipped, and `strict=1` if every test must
# pass on both servers. Logs and results stay in $cache/etcd and $cache/orrery.
set -euo pipefail
here=$(dirname "$(realpath "$0")")
suites_dir=${SUITES_DIR:-$here}
caches=$HOME/.cache/orrery/$(basename "$suites_dir")
# The longest run of one suite on one server.
seconds_max=1800

load() {
    cache=$caches/$1 needs=() strict=0
    # shellcheck source=tests/suites/functions.bash
    . "$here/functions.bash"
    # shellcheck source=/dev/null
    . "$suites_dir/$1.sh"
}

# New namespaces give the suite its fixed ports, and end all its processes with it.
isolated() {
    local as_root=()
    [ "$(id -u)" = 0 ] || as_root=(--map-root-user)
    timeout --foreground --signal=KILL $seconds_max \
        unshare "${as_root[@]}" --net --mount --pid --fork --kill-child --mount-proc "$@"
}

# run_on SUITE NAME SERVER
run_on() {
    local out=$cache/$2 work status=0
    rm -rf "$out"
    mkdir -p "$out"
    : >"$out/results"
    work=$(mktemp -d -t orrery-suite-XXXXXX)
    mkdir "$work/bin"
    ln -s "$3" "$work/bin/etcd"
    ln -s "$peers/etcdctl" "$work/bin/etcdctl"
    (cd "$work" && isolated env PATH="$work/bin:$PATH" TMPDIR="$work" PEERS="$peers" \
        "$here/run.sh" --inside "$1" "$2") >"$out/log" 2>&1 || status=$?
    find "$work" -maxdepth 1 -name '*.log' -exec cp -t "$out" {} +
    rm -rf "$work"
    [ $status = 0 ] || echo "$1 on $2 exited with status $status: see $out/log" >&2
    return $status
}

# Meant for a process of its own: `set -e` has no effect in a function whose status is tested.
one_suite() {
    load "$1"
    for program in unshare ip "${needs[@]}"; do
        command -v "$program" >/dev/null || { echo "SKIPPED $1: $program is not installed"; exit; }
    done
    mkdir -p "$cache"
    cd "$cache"
    fetch
    [ -n "$orrery" ] || exit 0
    isolated true || { echo "SKIPPED $1: network namespaces cannot be created"; exit; }
    local status=0
    # A suite that aborts on etcd leaves tests without a result, which then must pass on Orrery.
    run_on "$1" etcd "$peers/etcd" || true
    run_on "$1" orrery "$orrery" || status=1
    awk -v suite="$1" -v strict="$strict" -f "$here/compare.awk" \
        "$cache/etcd/results" "$cache/orrery/results" || status=1
    [ $status = 0 ] || echo "$1 FAILED: the logs are in $cache" >&2
    exit $status
}

case ${1:-} in
--inside)
    load "$2"
    export server=$3 results=$cache/$3/results
    ip link set lo up
    echo 'nameserver 127.0.0.1' >resolv.conf
    mount --bind resolv.conf /etc/resolv.conf
    run
    exit
    ;;
--one) orrery=$2 peers=$3 && one_suite "$4" ;;
--fetch) orrery='' peers='' && shift ;;
*)
    [ $# -ge 2 ] || { echo "usage: $0 ORRERY PEERS [SUITE...]" >&2; exit 2; }
    orrery=$(realpath -e "$1") peers=$(realpath -e "$2")
    shift 2
    ;;
esac
if [ $# = 0 ]; then
    mapfile -t all < <(basename -s .sh "$suites_dir"/*.sh | grep -vx 'run\|lint')
    set -- "${all[@]}"
fi
failed=0
for suite; do
    [ -f "$suites_dir/$suite.sh" ] || { echo "no suite $suite in $suites_dir" >&2; exit 2; }
    "$here/run.sh" --one "$orrery" "$peers" "$suite" || failed=1
done
exit $failed
