#!/bin/bash
# Runs the scenarios in advice/, which follow the advice of `orrery status`.
#
#   run-advice.sh ORRERY PEERS [SCENARIO...]
#
# RELEASED is a directory with the released builds, as orrery-COMMIT.xz.
set -euo pipefail
here=$(dirname "$(realpath "$0")")
work=$(mktemp -d -t orrery-advice-XXXXXX)
trap 'rm -rf "$work"' EXIT

cc -shared -fPIC -o "$work/faults.so" "$here/../processes/dependencies/faults.c" -ldl
for release in 0.1.0=6b24d98 0.2.0=fcf7ea10; do
    file=${RELEASED:-$here/../../../shared/released}/orrery-${release#*=}.xz
    [ ! -f "$file" ] || xz --decompress <"$file" | install -D /dev/stdin "$work/${release%=*}/orrery"
done
scenarios=("${@:3}")
[ $# -gt 2 ] || mapfile -t scenarios < <(basename -s .sh "$here"/advice/*.sh)
FAULTS_LIBRARY=$work/faults.so EARLIER_BIN=$work SECONDS_MAX=${SECONDS_MAX:-480} \
    "$here/run.sh" "$1" "$2" "${scenarios[@]/#/advice/}"
