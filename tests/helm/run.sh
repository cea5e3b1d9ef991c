#!/bin/bash
# Tests the Helm chart on a single-node Kubernetes cluster that runs in namespaces of its own. Needs root.
#
#   run.sh ORRERY [GO_TEST_FLAG...]
#
# PREVIOUS_BIN, RELEASED_BIN: the binaries of 6b24d98 and of 0.2.0. By default they are built, and cached.
# KEEP=1 keeps the directory with the logs, as a failure does.
set -euo pipefail
shopt -s inherit_errexit
orrery=$(realpath "$1")
cd "$(dirname "$0")/../.."
# shellcheck source=../../deploy/release/archive.bash
. deploy/release/archive.bash

if ! command -v micromamba >/dev/null; then
    echo 'SKIPPED Helm chart: micromamba is not installed'
    exit 0
fi
hash jq iptables 2>/dev/null || tests/install-packages.sh jq iptables
tools=$(tests/helm/tools.sh)
previous=${PREVIOUS_BIN:-$(tests/get-release.sh 6b24d98)}
released_commit=fcf7ea10
released=${RELEASED_BIN:-$(tests/get-release.sh $released_commit)}
GITOPS=$(tests/helm/gitops-tools.sh)
FLUX=$(tests/helm/flux-tools.sh)
export GITOPS FLUX

work=$(mktemp -d -t orrery-helm-XXXXXX)
chmod 755 "$work"
trap 'echo "the logs are in $work" >&2' EXIT
mkdir "$work/images" "$work/pause"
deploy/release/etcdctl.sh "$work/etcdctl"
strip -o "$work/orrery" "$orrery"
version=$("$orrery" version -w json | jq -r .version)
# The images stay on this machine, so compressing them well would only take time.
export GZIP_LEVEL=1
deploy/release/image.sh "$work/orrery" "$work/etcdctl" "localhost/orrery:"{"$version",next} >"$work/images/orrery.tar"
deploy/release/image.sh "$previous" "$work/etcdctl" localhost/orrery:0.1.0-previous >"$work/images/previous.tar"
# The released chart's default tag.
deploy/release/image.sh "$released" "$work/etcdctl" localhost/orrery:0.2.0 >"$work/images/released.tar"
git archive --prefix=released/ $released_commit deploy/helm deploy/prometheus | tar -x -C "$work"
export RELEASED_CHART=$work/released/deploy/helm/orrery
cp "$tools/debian/bin/busybox" "$work/pause"
archive "$work/pause" busybox >"$work/pause.tar"
oci_image "$work/pause.tar" '{"Cmd": ["/busybox", "sleep", "inf"]}' localhost/pause:1 >"$work/images/pause.tar"
go test -C tests -c -o "$work/test" ./helm

CHART=$PWD/deploy/helm/orrery unshare --net --mount --pid --uts --ipc --fork --kill-child --mount-proc \
    tests/helm/node.sh "$work" "$tools" "$work/test" -test.v -test.timeout 90m "${@:2}"
if [ -z "${KEEP:-}" ]; then
    trap - EXIT
    rm -rf "$work"
fi
