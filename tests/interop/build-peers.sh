#!/bin/sh
# Builds the etcd that tests and benchmarks compare with, from the module versions that tests/go.mod
# pins, and prints the directory of the binaries (etcd, etcdctl, etcdutl). Once built, it is fast.
#
#   build-peers.sh [benchmark]     with etcd's load generator, too
#   build-peers.sh etcdctl         only the client
set -eu
cd "$(dirname "$0")"

version=$(go list -m -f '{{.Version}}' go.etcd.io/etcd/server/v3)
peers=${PEERS_DIR:-$HOME/.cache/orrery/peers/etcd-${version#v}}
mkdir -p "$peers"

build() {
    [ -x "$peers/$1" ] && return
    echo "building $1 $version" >&2
    # Written beside its name and renamed, so that a killed build leaves no half binary.
    # Without -trimpath, the tests reuse the compiled packages.
    go build -o "$peers/$1.$$" "$2"
    mv "$peers/$1.$$" "$peers/$1"
}

build etcdctl go.etcd.io/etcd/etcdctl/v3
[ "${1:-}" != etcdctl ] || exec echo "$peers"
build etcd go.etcd.io/etcd/server/v3
build etcdutl go.etcd.io/etcd/etcdutl/v3
[ "${1:-}" != benchmark ] || build benchmark go.etcd.io/etcd/v3/tools/benchmark
echo "$peers"
