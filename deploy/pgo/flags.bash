#!/bin/bash
# Compiler settings for profile-guided optimization. Source this file in the root of the checkout.
#
# The caller passes `rust_flags` to cargo with `export_rust_flags`, and compiles RocksDB with
# `build_rocksdb`. `instrument` and `use_profile` change both.

# These replace the flags of .cargo/config.toml.
rust_flags=(--cfg tokio_unstable)
rocksdb_env=()

export_rust_flags() {
    CARGO_ENCODED_RUSTFLAGS=$(IFS=$'\x1f' && echo "${rust_flags[*]}")
    export CARGO_ENCODED_RUSTFLAGS
}

# build_rocksdb CACHE_DIR [--where]
build_rocksdb() {
    env "${rocksdb_env[@]}" deploy/rocksdb/build.sh "$@"
}

# build_beside_rocksdb CACHE_DIR CARGO_FLAG...: builds RocksDB and the workspace's libraries, which
# mostly use one core, in parallel. Exports ROCKSDB_LIB_DIR.
build_beside_rocksdb() {
    local status=0
    ROCKSDB_LIB_DIR=$(build_rocksdb "$1" --where)
    export ROCKSDB_LIB_DIR
    build_rocksdb "$1" >/dev/null &
    cargo build "${@:2}" -p orrery-cli -p orrery-tools || status=$?
    wait $! && return $status
}

# Prints the path of the stored profile. Symbol names depend on the compiler and the architecture.
stored_profile() {
    echo "deploy/pgo/rust-$(rustc --version | cut -d' ' -f2)-$(rustc --print host-tuple).profdata.xz"
}

# add_profile_flags RUST_FLAG CLANG_FLAG: fails, and changes nothing, without a matching clang.
add_profile_flags() {
    local clang
    clang=$(deploy/pgo/llvm-tool.sh clang++ clang) || return
    rust_flags+=("$1")
    export RUSTC_WRAPPER=$PWD/deploy/pgo/rustc.sh
    # A local function is named after its unit. Units are compiled in a temporary directory, and
    # their number depends on the cores, which OMP_THREAD_LIMIT caps. CCC_OVERRIDE_OPTIONS removes
    # an option that only GCC has.
    rocksdb_env=("CXX=$clang" OMP_THREAD_LIMIT=4 'CCC_OVERRIDE_OPTIONS=#x-fno-tree-pta'
        "CXXFLAGS=${CXXFLAGS:-} $2 -mllvm -static-func-full-module-prefix=false")
}

# Makes the binary record a profile.
instrument() {
    add_profile_flags -Cprofile-generate -fprofile-generate
}

# use_profile CACHE_DIR: optimizes with the stored profile, or with PGO_PROFILE. If that is not
# possible, it says why, changes nothing and fails.
use_profile() {
    local given=${PGO_PROFILE:-$(stored_profile)} profdata dir functions
    [ -f "$given" ] || { echo "there is no profile $given; \`make profile\` records one" >&2; return 1; }
    profdata=$(deploy/pgo/llvm-tool.sh llvm-profdata llvm) || return
    command -v xz >/dev/null || tests/install-packages.sh xz-utils || return
    # The flags must change with the profile, since they decide what is rebuilt.
    dir=$(realpath -m "$1")/profile-$(sha256sum <"$given" | cut -c1-12)
    if [ ! -f "$dir/functions.txt" ]; then
        mkdir -p "$dir" || return
        xz --decompress --force --stdout <"$given" >"$dir/orrery.profdata" ||
            { echo "cannot decompress the profile $given" >&2; return 1; }
        # The names of local functions start with their unit and a semicolon.
        functions=$("$profdata" show --covered "$dir/orrery.profdata" | sed 's/.*;//' | LC_ALL=C sort -u)
        [ -n "$functions" ] || { echo "$given is not a profile, or is empty" >&2; return 1; }
        echo "$functions" >"$dir/functions.txt"
    fi
    add_profile_flags "-Cprofile-use=$dir/orrery.profdata" "-fprofile-use=$dir/orrery.profdata" || return
    export ORRERY_PROFILED_FUNCTIONS=$dir/functions.txt
}
