#!/bin/bash
# Links the etcdctl with which the manual is tested into a directory, and builds it if needed: `get-etcdctl.sh DIR`.
set -euo pipefail
here=$(dirname "$0")

go_dir=$("$here/get-go.sh")
peers=$(PATH=$go_dir:$PATH "$here/interop/build-peers.sh" etcdctl)
mkdir -p "$1"
ln -sf "$peers/etcdctl" "$1"
