#!/bin/bash
# Merges Markdown table rows from standard input into the table at the end of FILE, adding a commit column.
# A row replaces the one with the same first cell; new rows are appended.
#
#   update-rows.sh FILE     COMMIT overrides the commit of this checkout
set -euo pipefail
cd "$(dirname "$0")/.."

commit=${COMMIT:-$(git rev-parse --short HEAD)}
[ -n "${COMMIT:-}" ] || git diff --quiet HEAD -- . ":!$1" || commit="$commit and changes"
awk -F ' *[|] *' -v commit="$commit" '
    NR == FNR { new[$2] = $0 " " commit " |"; order[++count] = $2; next }
    /^[|]/ && $2 in new { print new[$2]; delete new[$2]; next }
    { print }
    END { for (i = 1; i <= count; i++) if (order[i] in new) print new[order[i]] }
' - "$1" >"$1.new"
mv "$1.new" "$1"
