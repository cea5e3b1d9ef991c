#!/bin/bash
# Tests the Helm chart on a single-node Kubernetes cluster that runs in namespaces of its own. Needs root.
#
#   run.sh SERVER TOOLS IMAGES RELEASED_COMMIT [GO_TEST_FLAG...]     `make helm-test` provides these, GITOPS and FLUX
#
# KEEP=1 keeps the directory with the logs, as a failure does.
set -euo pipefail
shopt -s inherit_errexit
server=$(realpath "$1") tools=$(realpath "$2") images=$(realpath "$3") released_commit=$4
cd "$(dirname "$0")/../.."

work=$(mktemp -d -t orrery-helm-XXXXXX)
chmod 755 "$work"
trap 'echo "the logs are in $work" >&2' EXIT
cp "$server" "$work/orrery" # the store of the control plane
cp -r "$images" "$work/images"
git archive --prefix=released/ "$released_commit" deploy/helm deploy/prometheus | tar -x -C "$work"
export RELEASED_CHART=$work/released/deploy/helm/orrery
go test -C tests -c -o "$work/test" ./helm

CHART=$PWD/deploy/helm/orrery unshare --net --mount --pid --uts --ipc --fork --kill-child --mount-proc \
    tests/helm/node.sh "$work" "$tools" "$work/test" -test.v -test.timeout 90m "${@:5}"
if [ -z "${KEEP:-}" ]; then
    trap - EXIT
    rm -rf "$work"
fi
