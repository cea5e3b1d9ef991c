#!/bin/bash
# Builds the release binary with profile-guided optimization, including RocksDB, and prints its path.
#
#   build.sh DIR            builds an instrumented binary, which records profiles
#   build.sh DIR PROFILE    builds with a profile from train.sh
#
# DIR holds all build output, because the flags differ from those of every other build.
set -euo pipefail

[ $# = 1 ] || [ $# = 2 ] || { echo 'usage: build.sh DIR [PROFILE]' >&2; exit 2; }
# These variables would replace the flags below.
if [ -n "${RUSTFLAGS+set}${CARGO_ENCODED_RUSTFLAGS+set}" ]; then
    echo 'unset RUSTFLAGS and CARGO_ENCODED_RUSTFLAGS; CARGO_BUILD_RUSTFLAGS adds flags' >&2
    exit 1
fi
dir=$(realpath -m "$1")
[ $# = 1 ] || given=$(realpath -e "$2")
cd "$(dirname "$0")/../.."
profdata=$(deploy/pgo/llvm-tool.sh llvm-profdata llvm)
clang=$(deploy/pgo/llvm-tool.sh clang++ clang)

if [ $# = 1 ]; then
    target=$dir/instrumented
    rustflags="['-Cprofile-generate', '-Cdebuginfo=0']" cxxflags=-fprofile-generate
else
    # The flags must change with the profile, since they decide whether RocksDB is rebuilt.
    target=$dir/optimised
    profile=$target/$(sha256sum <"$given" | cut -c1-12).profdata
    if [ ! -f "$profile" ]; then
        # The names of local functions start with their file and a semicolon.
        functions=$("$profdata" show --covered "$given" | sed 's/.*;//' | LC_ALL=C sort -u)
        [ -n "$functions" ] || { echo "the profile $given is empty" >&2; exit 1; }
        rm -rf "$target"
        mkdir -p "$target"
        echo "$functions" >"$target/functions.txt"
        cp "$given" "$profile"
    fi
    export ORRERY_PROFILED_FUNCTIONS=$target/functions.txt
    rustflags="['-Cprofile-use=$profile']" cxxflags=-fprofile-use=$profile
fi

# RocksDB is compiled in a temporary directory, which must not become part of a function's name.
# CCC_OVERRIDE_OPTIONS removes an option that only GCC has.
ROCKSDB_LIB_DIR=$(CXX=$clang CXXFLAGS="$cxxflags -mllvm -static-func-full-module-prefix=false" \
    CCC_OVERRIDE_OPTIONS='#x-fno-tree-pta' deploy/rocksdb/build.sh "$target/rocksdb")
export ROCKSDB_LIB_DIR

# With `--target`, the flags do not apply to build scripts.
host=$(rustc --print host-tuple)
tests/share-build.sh "$target"
cargo build --release --locked --bin orrery --target "$host" --target-dir "$target" \
    --config "build.rustflags=$rustflags"
echo "$target/$host/release/orrery"
