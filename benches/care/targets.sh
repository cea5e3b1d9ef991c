#!/bin/bash
# Data that is lost, damaged or deleted comes back: `make care-targets`. Nothing else should run meanwhile.
# Exit status 1: a target is missed.
#
#   targets.sh SERVER [ROW...]
#
#   lost    all members killed under load, fifty times (5 minutes)
#   azure   the same once, with Azurite (npm)
#   google  the same once, with fake-gcs-server
#   large   1 GiB restored (2 minutes)
#   undo    a namespace that kubectl has deleted (2 minutes)
#   heal    a hundred members damaged under load (10 minutes)
#   page    the page in Chromium, with a million keys (2 minutes; chromedriver)
#   cost    puts with a backup, against without (6 minutes; ROUNDS=15)
set -euo pipefail
cd "$(dirname "$0")/../.."

table=benches/care/RESULTS.md
. benches/rows.sh
server=$(realpath "$1")
rows=("${@:2}")
[ ${#rows[@]} -gt 0 ] || rows=(lost azure google large undo heal page cost)

cost() {
    local ratio
    dir=$(mktemp -d -t orrery-care-XXXXXX)
    trap 'rm -rf "$dir"' EXIT
    head -c 32 /dev/urandom >"$dir/key"
    with_flags "$dir/orrery" "$server" --backup-to="file://$dir/backup" --backup-key-file="$dir/key"
    read -r ratio _ < <(ORRERY_BIN=$dir/orrery compare_puts "$server" "${ROUNDS:-15}")
    [ -n "$(find "$dir/backup" -path '*/log/*' -size +100k -print -quit)" ]
    row 'puts a second at full load with a backup, against without' "$ratio" '>=' 0.97 ''
}

for name in "${rows[@]}"; do
    case $name in
    cost) cost ;;
    *) rows_of care -server "$server" ${KEEP:+-home "$KEEP"} "$name" ;;
    esac
done
exit "$missed"
