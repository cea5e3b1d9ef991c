#!/bin/bash
# A real control plane moves here from etcd and back, beside what may happen: `make connect-targets`. Nothing else
# should run meanwhile. Exit status 1: a target is missed.
#
#   targets.sh SERVER ETCD [ROW...]
#
#   switch   ten cutovers and rollbacks under load (4 minutes)
#   whole    the same at half the load, with controllers, scheduler and three members (4 minutes)
#   kills    fifty members killed in a switch (8 minutes)
#   copy     1 GiB from connect until it is in step (3 minutes)
#   prefix   ten cutovers and rollbacks of one custom kind (3 minutes)
set -euo pipefail
cd "$(dirname "$0")/../.."

table=benches/connect/RESULTS.md
. benches/rows.sh
server=$(realpath "$1") etcd=$(realpath "$2")
rows=("${@:3}")
[ ${#rows[@]} -gt 0 ] || rows=(switch whole kills copy prefix)

for name in "${rows[@]}"; do
    rows_of connect -server "$server" -etcd "$etcd" "$name"
done
exit "$missed"
