#!/bin/bash
# The soak test, in its own network and mount namespaces: `make kubernetes-soak`. README.md describes it.
#
#   soak.sh SERVER RELEASED_SERVER [FLAG...]     the flags are those of `scenario`, such as -soak 20m
#
# JEPSEN names the fault test harness, which provides the disks.
# The directory of a failed run is kept, with all logs and the disks' images.
set -euo pipefail
[ $# -ge 2 ] || { echo "usage: $0 SERVER RELEASED_SERVER [FLAG...]" >&2; exit 2; }
[ "$(id -u)" = 0 ] || { echo 'the soak test needs root, for namespaces and loop devices' >&2; exit 2; }
server=$(realpath -e "$1") released=$(realpath -e "$2")
cd "$(dirname "$0")/.."

binaries=$(kubernetes/build.sh)
work=$(mktemp -d -t orrery-soak-XXXXXX)
trap 'echo "the logs are in $work" >&2' EXIT
go build -trimpath -o "$work/scenario" ./kubernetes/scenario
# shellcheck disable=SC2016 # The inner shell expands it.
flock --no-fork "${TMPDIR:-/tmp}/orrery-heavy.lock" unshare --net --mount \
    sh -c 'ip link set lo up && exec "$@"' - \
    "$work/scenario" -binaries "$binaries" -home "$work" -upgrade-from "$released" \
    -soak 2h -nodes 50 -pods 200 -writers 3 "${@:3}" "orrery=$server"
trap - EXIT
rm -rf "$work"
