#!/bin/bash
# Prints what a benchmark result was measured on, as `COMMIT | MACHINE`. COMMIT overrides the commit of this checkout.
# The machine is described as by `testkit::machine::description`, but without its load, which is the benchmark's own
# when a result is saved.
#
#   origin.sh [commit]     with `commit`, prints only that
set -euo pipefail
cd "$(dirname "$0")/.."

# The hash of the changes keeps a suite from resuming with results from before a further edit.
changes=$(git diff HEAD -- src proto Cargo.toml Cargo.lock)
commit=${COMMIT:-$(git rev-parse --short HEAD)${changes:+ and changes $(git hash-object --stdin <<<"$changes" | cut -c 1-8)}}
if [ "${1:-}" = commit ]; then
    echo "$commit"
    exit
fi
# The family is the words of the model name before the first one with a digit.
family=$(awk -F ': ' '/^model name/ { sub(/ *[^ ]*[0-9].*/, "", $2); print $2; exit }' /proc/cpuinfo)
gib=$(awk '/^MemTotal/ { print int(($2 + 1048575) / 1048576) }' /proc/meminfo)
echo "$commit | $(nproc) cores of an $family, $gib GiB, Linux $(uname -r | cut -d . -f 1,2)"
