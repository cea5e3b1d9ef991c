#!/bin/bash
# Backup and restore benchmarks: `make bench SUITE=backup-restore`. Run on an idle machine.
# Exits with status 1 if a target is missed.
#
#   backup-restore.sh SERVER [ROW...]
#
#   lost    all members killed under load, 50 times (5 minutes)
#   azure   the same once, with Azurite (needs npm)
#   google  the same once, with fake-gcs-server
#   large   restore of 1 GiB (2 minutes)
#   undo    undo of a namespace deletion (2 minutes)
#   heal    100 members corrupted under load (10 minutes)
#   page    the web UI in Chromium, with 1 million keys (2 minutes; needs chromedriver)
#   cost    put throughput with and without backup (6 minutes; ROUNDS=15)
set -euo pipefail
cd "$(dirname "$0")/.."

table=benches/results/backup-restore.md
. benches/rows.sh
server=$(realpath "$1")
rows=("${@:2}")
[ ${#rows[@]} -gt 0 ] || rows=(lost azure google large undo heal page cost)

cost() {
    local ratio
    dir=$(mktemp -d -t orrery-backup-XXXXXX)
    trap 'rm -rf "$dir"' EXIT
    head -c 32 /dev/urandom | base64 >"$dir/key"
    with_flags "$dir/orrery" "$server" --backup-to="file://$dir/backup" --backup-key-file="$dir/key"
    read -r ratio _ < <(ORRERY_BIN=$dir/orrery compare_puts "$server" "${ROUNDS:-15}")
    [ -n "$(find "$dir/backup" -path '*/log/*' -size +100k -print -quit)" ]
    row 'peak puts/s with backup, relative to no backup' "$ratio" '>=' 0.97 ''
}

for name in "${rows[@]}"; do
    case $name in
    cost) cost ;;
    *) rows_of backup -server "$server" ${KEEP:+-home "$KEEP"} "$name" ;;
    esac
done
exit "$missed"
