#!/bin/bash
# Builds HEAD in a new clone, with empty caches and another CARGO_HOME and umask, and compares the result
# with an existing release.
#
#   reproduce.sh CARGO_DEB RELEASE_DIR
set -euo pipefail
cargo_deb=$(realpath "$1") release=$(realpath "$2")
cd "$(dirname "$0")/../.."

work=$(mktemp -d -t orrery-reproduce-XXXXXX)
trap 'rm -rf "$work"' EXIT
umask 077
git clone --quiet . "$work/clone"
# The copies save downloading the crates again. Cargo unpacks them at their new paths.
home=${CARGO_HOME:-$HOME/.cargo}
mkdir -p "$work/cargo-home/registry"
cp -r "$home"/registry/{index,cache} "$work/cargo-home/registry"
find "$home/" -maxdepth 1 -name 'config*' -exec cp {} "$work/cargo-home" \;
CARGO_HOME=$work/cargo-home "$work/clone/deploy/release/build.sh" "$work/cache" "$cargo_deb" "$work/out"
if ! diff "$release/SHA256SUMS" "$work/out/SHA256SUMS"; then
    trap - EXIT
    echo "the builds differ; the second is kept in $work" >&2
    exit 1
fi
echo 'both builds have the same bytes'
