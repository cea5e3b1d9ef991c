#!/bin/bash
# Runs the scenarios that need the released builds, which are built once.
#
#   run-scenarios.sh advice|upgrade ORRERY PEERS [SCENARIO...]
#
# Those in advice/ follow the advice of `orrery status`, and those in upgrade/ upgrade each release.
set -euo pipefail
here=$(dirname "$(realpath "$0")")
kind=$1
work=$(mktemp -d -t orrery-scenarios-XXXXXX)
trap 'rm -rf "$work"' EXIT

cc -shared -fPIC -o "$work/faults.so" "$here/../processes/dependencies/faults.c" -ldl
for release in 0.1.0=83e05e3 0.2.0-preview=6b24d98 0.2.0=fcf7ea10; do
    binary=$("$here/../get-release.sh" "${release#*=}")
    install -D "$binary" "$work/${release%=*}/orrery"
done
scenarios=("${@:4}")
[ $# -gt 3 ] || mapfile -t scenarios < <(basename -s .sh "$here/$kind"/*.sh)
FAULTS_LIBRARY=$work/faults.so EARLIER_BIN=$work SECONDS_MAX=${SECONDS_MAX:-480} \
    "$here/run.sh" "$2" "$3" "${scenarios[@]/#/$kind/}"
