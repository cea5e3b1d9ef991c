#!/bin/bash
# Migration benchmarks: `make bench SUITE=migration`. Run on an idle machine.
# Exits with status 1 if a target is missed.
#
#   migration.sh SERVER ETCD [ROW...]
#
#   switch   ten cutovers and rollbacks under load (4 minutes)
#   whole    the same at half the load, with controllers, scheduler and three members (4 minutes)
#   kills    fifty members killed in a switch (8 minutes)
#   copy     initial sync of 1 GiB (3 minutes)
#   prefix   ten cutovers and rollbacks of one custom kind (3 minutes)
set -euo pipefail
cd "$(dirname "$0")/.."

table=benches/results/migration.md
. benches/rows.sh
server=$(realpath "$1") etcd=$(realpath "$2")
rows=("${@:3}")
[ ${#rows[@]} -gt 0 ] || rows=(switch whole kills copy prefix)

for name in "${rows[@]}"; do
    rows_of migration -server "$server" -etcd "$etcd" "$name"
done
exit "$missed"
