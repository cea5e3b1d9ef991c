#!/bin/bash
# The tests of connected clusters and of adoption, with each older release of etcd as the source: `make interop-older`.
#
#   older.sh SERVER PEERS          SERVER is a build for tests: some of them break it on purpose
#   older.sh SERVER PEERS SEEDS    only the random adoptions, so many with each release, the newest included
#
# 3.5 and 3.6 are built from their modules. 3.4 has none that builds: ETCD_3_4 names a binary, by default the `etcd`
# in the path if it is of that release, as Debian 12's is.
set -euo pipefail
cd "$(dirname "$0")"
server=$(realpath "$1") peers=$2 seeds=${3:-}

# Prints the path of a release, which is built once.
built() {
    local binary module
    binary=$(dirname "$peers")/etcd-$1/etcd
    if [ ! -x "$binary" ]; then
        echo "building etcd $1" >&2
        module=$(mktemp -d)
        (cd "$module" && go mod init older && go get "go.etcd.io/etcd/server/v3@v$1" \
            && go build -trimpath -o etcd go.etcd.io/etcd/server/v3) >&2 && install -D "$module/etcd" "$binary"
        rm -r "$module"
    fi
    echo "$binary"
}

sources=("$(built 3.6.17)" "$(built 3.5.36)")
oldest=${ETCD_3_4:-$(command -v etcd || true)}
if [[ -n $oldest && $("$oldest" --version) == 'etcd Version: 3.4.'* ]]; then
    sources+=("$oldest")
else
    echo 'SKIPPED etcd 3.4: ETCD_3_4 names none'
fi
tests=$(sed -n 's/^func \(Test[A-Za-z]*\)(.*/\1/p' {connect,standby,switch,prefix,move_faults,adopt,adopt_random}_test.go | paste -sd '|')
if [ -n "$seeds" ]; then
    # 3.5.1 to 3.5.19 do not write promotions to their file.
    sources+=("$(built 3.5.17)" "$peers/etcd")
    tests=TestAdoptionTakesWhatEtcdStartsWith
fi
failed=0
for etcd in "${sources[@]}"; do
    "$etcd" --version | sed -n 1p
    ADOPTION_SEEDS=$seeds ETCD=$etcd ETCDCTL=$peers/etcdctl ORRERY_BIN=$server \
        ../go-test.sh -count=1 -parallel 4 -timeout 40m -run "^($tests)\$" . || failed=1
done
exit "$failed"
