#!/bin/bash
# Builds a server that records profiles, including RocksDB's, and prints its path.
#
#   instrument.sh DIR     DIR holds all build output, because the flags differ from every other build's
set -euo pipefail

[ $# = 1 ] || { echo 'usage: instrument.sh DIR' >&2; exit 2; }
target=$(realpath -m "$1")
cd "$(dirname "$0")/../.."
# shellcheck source=flags.bash
. deploy/pgo/flags.bash

instrument
export_rust_flags
ROCKSDB_LIB_DIR=$(build_rocksdb "$target/rocksdb")
# Counters are inserted before link-time optimization, so the profile is the same without it.
export ROCKSDB_LIB_DIR CARGO_PROFILE_RELEASE_LTO=off CARGO_PROFILE_RELEASE_DEBUG=false

# With `--target`, the flags do not apply to build scripts.
host=$(rustc --print host-tuple)
tests/share-build.sh "$target"
cargo build --release --locked --bin orrery --target "$host" --target-dir "$target"
echo "$target/$host/release/orrery"
