#!/bin/bash
# Prints the path of a release's binary, which is built once: `get-release.sh COMMIT`.
# To use a published binary instead, install it at that path.
set -euo pipefail
cd "$(dirname "$0")/.."

commit=$1
binary=${XDG_CACHE_HOME:-$HOME/.cache}/orrery/peers/orrery-$commit
if [ ! -x "$binary" ]; then
    echo "building $commit" >&2
    work=$(mktemp -d -t orrery-previous-XXXXXX)
    trap 'rm -rf "$work"' EXIT
    git clone --quiet --shared --no-checkout . "$work"
    git -C "$work" checkout --quiet "$commit"
    CARGO_TARGET_DIR=$work/target make -C "$work" setup >&2
    (cd "$work" && CARGO_TARGET_DIR=$work/target cargo build --locked --bin orrery) >&2
    install -D --strip "$work/target/debug/orrery" "$binary"
fi
echo "$binary"
