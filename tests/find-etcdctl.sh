#!/bin/bash
# Prints the command that runs an etcdctl: the one in the path, the one that `make peers` has built, or
# Debian's, which is installed if there is no other. Where there is none, says how to get one.
set -euo pipefail

if command -v etcdctl; then
    exit 0
fi
for built in "${XDG_CACHE_HOME:-$HOME/.cache}"/orrery/peers/etcd-*/etcdctl; do
    if [ -x "$built" ]; then
        echo "$built"
        exit 0
    fi
done
if "$(dirname "$0")/install-packages.sh" etcd-client && command -v etcdctl; then
    exit 0
fi
echo 'No etcdctl was found. With Go installed, "make peers" builds one and prints its directory.' >&2
echo etcdctl
