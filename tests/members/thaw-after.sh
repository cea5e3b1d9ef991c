#!/bin/bash
# Runs a command, and thaws the disks DIR/disk-* however it ends, because a process that writes to a frozen disk
# cannot be killed. Must run in the command's mount namespace.
#
#   thaw-after.sh DIR COMMAND...
set -euo pipefail
dir=$1

# shellcheck disable=SC2317,SC2329 # A trap calls it.
thaw() {
    for disk in "$dir"/disk-*; do
        mountpoint -q "$disk" && fsfreeze --unfreeze "$disk" 2>/dev/null
    done
}

"${@:2}" &
trap 'trap "" HUP INT TERM; set +e; kill $! 2>/dev/null; wait; thaw' EXIT
wait $!
