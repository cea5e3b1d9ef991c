#!/bin/bash
# Builds the release binary with its symbols, in cargo's target directory.
#
#   optimised.sh CACHE_DIR
#
# It is profile-guided where a profile and matching LLVM tools exist, unless PGO=0.
set -euo pipefail

[ $# = 1 ] || { echo 'usage: optimised.sh CACHE_DIR' >&2; exit 2; }
cache=$(realpath -m "$1")
cd "$(dirname "$0")/../.."
# shellcheck source=../pgo/flags.bash
. deploy/pgo/flags.bash

if [ "${PGO:-1}" != 0 ] && ! use_profile "$cache/pgo"; then
    [ -z "${PGO_PROFILE:-}" ] || exit 1
    echo 'building without a profile; this binary uses more CPU time and memory than a release' >&2
fi
read -ra own <<<"${RUSTFLAGS:-${CARGO_BUILD_RUSTFLAGS:-}}"
rust_flags+=("${own[@]}")
export_rust_flags

# Linking a separate RocksDB needs lld, which Rust uses by default only on amd64.
if [ -z "${ROCKSDB_LIB_DIR:-}" ] && [ "$(uname -sm)" = 'Linux x86_64' ]; then
    build_beside_rocksdb "$cache/rocksdb" --release --locked
fi
cargo build --release --locked --bin orrery
