#!/bin/bash
# The CPU time of auditing and encryption: `make bench SUITE=security`. Run on an idle machine.
# Exits with status 1 if a target is missed.
#
#   security.sh SERVER [ROW...]     default: audit, audit-log, encryption and cold-get
#
# The row `neither` compares puts without both features with the binary in BASELINE.
set -euo pipefail
cd "$(dirname "$0")/.."

export table=benches/results/security.md
# shellcheck source=/dev/null
. benches/rows.sh
server=$(realpath "$1")
rows=("${@:2}")
[ ${#rows[@]} -gt 0 ] || rows=(audit audit-log encryption cold-get)

for name in "${rows[@]}"; do
    before=
    [ "$name" != neither ] || before=$(realpath "${BASELINE:?the scenario neither needs a binary to compare with}")
    rows_of ratelimit -server "$server" -before "$before" "$name"
done
exit "${missed:?}"
