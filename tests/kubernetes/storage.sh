#!/bin/bash
# Kubernetes' tests of its storage (k8s.io/apiserver), with our server where they start an etcd of their own.
#
# usage: storage.sh SERVER [PACKAGES]
#   SERVER    the binary under test; a real etcd is welcome
#   PACKAGES  which ones, below pkg/ of the module; all four by default
#
# They are run in a copy of the module, since theirs takes its etcd as a library: the one file that starts it
# is ours there. The copy and what is built is kept in the cache.
set -euo pipefail
server=$(realpath "$1")
packages=${2:-storage/etcd3 storage/storagebackend/factory registry/generic/registry storage/cacher}
cd "$(dirname "$0")"

version=$(go list -m -f '{{.Version}}' k8s.io/apiserver)
cache=$HOME/.cache/orrery/peers/apiserver-${version#v}
if [ ! -d "$cache" ]; then
    rm -rf "$cache.new"
    mkdir -p "$(dirname "$cache")"
    go mod download k8s.io/apiserver
    cp -r "$(go list -m -f '{{.Dir}}' k8s.io/apiserver)" "$cache.new"
    chmod -R u+w "$cache.new"
    mv "$cache.new" "$cache"
fi
cp storage/test_server.go "$cache/pkg/storage/etcd3/testserver/test_server.go"
cd "$cache"

work=$(mktemp -d -t orrery-kubernetes-XXXXXX)
trap 'rm -rf "$work"' EXIT
# What a test says that has waited for too long.
late='enough events within|time ?out after|timed out waiting|took too long|deadline exceeded'

failed=()
for package in $packages; do
    go test -c -o "$work/test" "./pkg/$package"
    tests=$("$work/test" -test.list '^Test')
    # The tests have limits of their own, such as 150 ms for an event, which a busy machine may exceed. Who did
    # so is run again, at most twice; a wrong answer counts at once.
    for attempt in 1 2 3; do
        # Where the tests look for their files.
        status=0
        (cd "pkg/$package" && ETCD_EXEC=$server timeout 900 "$work/test" -test.v \
            -test.run "^(${tests//$'\n'/|})\$") >"$work/output" 2>&1 || status=$?
        passed=$(grep -a -c '^ *--- PASS' "$work/output" || true)
        skipped=$(grep -a -c '^ *--- SKIP' "$work/output" || true)
        missed=$(grep -a -c '^ *--- FAIL' "$work/output" || true)
        echo "$package: $passed passed, $missed failed, $skipped skipped by themselves"
        if [ "$status" -eq 0 ] && [ "$passed" -gt 0 ]; then continue 2; fi
        grep -a -A5 '^ *--- FAIL\|^panic' "$work/output" | head -n 60 | cut -c1-300 || true
        ended=$(sed -nE 's/^--- (PASS|SKIP): ([^ ]+) .*/\2/p' "$work/output")
        tests=$(grep -vxF "$ended" <<<"$tests" || true)
        if [ -z "$tests" ] || [ "$attempt" -eq 3 ] || [ "$status" -eq 124 ]; then break; fi
        for name in $tests; do
            sed -n "/^=== RUN   $name\$/,/^--- FAIL: $name /p" "$work/output" | grep -aE "$late" >/dev/null || break 2
        done
        echo "$package: late, and run again:" $tests
    done
    failed+=("$package")
done
[ "${#failed[@]}" -eq 0 ] || { echo "failed: ${failed[*]}"; exit 1; }
