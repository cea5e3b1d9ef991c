#!/bin/bash
# Has cargo link the RocksDB of prebuilt.sh or build.sh, in this checkout, whoever calls it:
#
#   use.sh CACHE_DIR TARGET_DIR
#
# It writes .cargo/built.toml, which .cargo/config.toml includes where it is there. Without it cargo
# compiles RocksDB by itself, as it does for `cargo install`.
set -euo pipefail
cd "$(dirname "$0")/../.."

# By itself, so that its failure ends this script.
library=$(deploy/rocksdb/build.sh "$1" --where)
# A change of library rebuilds the server, so the earlier choice stays.
if [ "${PREBUILT:-1}" != 0 ] && { [ ! -f "$library/librocksdb.a" ] || compgen -G "$1/prebuilt-*" >/dev/null; } \
    && prebuilt=$(deploy/rocksdb/prebuilt.sh "$1"); then
    library=$prebuilt
fi
new=$(printf '# Written by `make setup`; gone, cargo goes on without.\n[build]\ntarget-dir = "%s"\n[env]\nROCKSDB_LIB_DIR = "%s"\n' \
    "$2" "$library")
# A newer file would have cargo look at everything again.
[ "$(cat .cargo/built.toml 2>/dev/null)" = "$new" ] || echo "$new" >.cargo/built.toml
