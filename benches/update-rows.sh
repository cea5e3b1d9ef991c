#!/bin/bash
# Merges Markdown table rows from standard input into the table at the end of FILE, adding the columns of origin.sh.
# A row replaces the one with the same first cell; new rows are appended.
#
#   update-rows.sh FILE
set -euo pipefail
cd "$(dirname "$0")/.."

origin=$(benches/origin.sh)
awk -F ' *[|] *' -v origin="$origin" '
    NR == FNR { new[$2] = $0 " " origin " |"; order[++count] = $2; next }
    /^[|]/ && $2 in new { print new[$2]; delete new[$2]; next }
    { print }
    END { for (i = 1; i <= count; i++) if (order[i] in new) print new[order[i]] }
' - "$1" >"$1.new"
mv "$1.new" "$1"
