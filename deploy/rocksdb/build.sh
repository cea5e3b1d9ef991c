#!/bin/bash
# Builds RocksDB from the sources that cargo has fetched, and prints the directory with librocksdb.a:
#
#   build.sh CACHE_DIR [--where]     with --where only tells the directory
#
# The crate librocksdb-sys compiles 342 files one by one, each with the same headers: 18 minutes on two
# cores. Here a dozen or two files include them all, which takes a third of that. What is built is kept by
# version and flags, so that no profile, checkout or `cargo clean` builds it again. `ROCKSDB_LIB_DIR` has the
# crate link it, without `ROCKSDB_STATIC`, which would copy it into the crate: so it is needed at the end only,
# and cargo can build the rest beside it.
set -euo pipefail

here=$(cd "$(dirname "$0")" && pwd)
cd "$here/../.."
cxx=${CXX:-c++}

# Where cargo has the sources of a crate, fetched if they are not there yet.
metadata=$(cargo metadata --format-version 1 --locked --filter-platform "$(rustc --print host-tuple)")
sources() {
    grep -o "\"manifest_path\":\"[^\"]*/$1-[0-9][^\"]*\"" <<<"$metadata" | head -1 | cut -d'"' -f4 | xargs dirname
}
crate=$(sources librocksdb-sys)

# As the crate's own build script has them, with the features that Cargo.toml chooses.
flags=(-std=c++20 -O2 -g0 -fPIC -ffunction-sections -fdata-sections -w -include cstdint
    -DNDEBUG -DLZ4=1 -DHAVE_ALIGNED_NEW -DHAVE_UINT128_EXTENSION
    -DOS_LINUX -DROCKSDB_PLATFORM_POSIX -DROCKSDB_LIB_IO_POSIX -DROCKSDB_SCHED_GETCPU_PRESENT
    -DROCKSDB_AUXV_GETAUXVAL_PRESENT -DROCKSDB_FALLOCATE_PRESENT -DROCKSDB_RANGESYNC_PRESENT)
# `CXXFLAGS` counts here as it does in a build by cargo.
read -ra own <<<"${CXXFLAGS:-}"
flags+=("${own[@]}")

key=$({ echo "${flags[@]}"; "$cxx" --version; cat "$here"/build.sh "$here"/crc32c.cc; } | sha256sum | cut -c1-12)
out=$1/${crate##*/}-$key
if [ -f "$out/librocksdb.a" ] || [ "${2:-}" = --where ]; then
    echo "$out"
    exit
fi

echo "building ${crate##*/} (some minutes; kept in $out)" >&2
mkdir -p "$1"
work=$(mktemp -d "$1/building-XXXXXX")
trap 'rm -rf "$work"' EXIT
headers=(-I"$crate/rocksdb/include" -I"$crate/rocksdb" -I"$crate"
    -I"$(sources lz4-sys)/liblz4/lib")

# Each unit reads the headers anew, for ten seconds; with many cores more of them are done sooner all the same.
bytes_max=$(($(nproc) > 4 ? 300000 : 600000))
unit=1 bytes=0
while read -r file; do
    [ "$file" != util/build_version.cc ] && [ "$file" != util/crc32c.cc ] || continue
    if [[ $file == options/* ]]; then
        echo "#include \"$file\"" >>"$work/options.cc"
        continue
    fi
    size=$(stat -c %s "$crate/rocksdb/$file")
    if [ $((bytes + size)) -gt $bytes_max ]; then
        unit=$((unit + 1)) bytes=0
    fi
    bytes=$((bytes + size))
    echo "#include \"$file\"" >>"$work/$unit.cc"
done <"$crate/rocksdb_lib_sources.txt"
cp "$here/crc32c.cc" "$crate/build_version.cc" "$work"

compile() {
    local started=$SECONDS own=()
    # Maps of options by name, so large that this analysis takes most of the time.
    [[ $1 != */options.cc ]] || own=(-fno-tree-pta)
    "$cxx" "${@:2}" "${own[@]}" -c "$1" -o "${1%.cc}.o" || return
    [ -z "${VERBOSE:-}" ] || echo "${1##*/} $((SECONDS - started)) s" >&2
}
export -f compile
export cxx
# The largest first, so that the cores are done together.
ls -S "$work"/*.cc | xargs -P "$(nproc)" -I{} bash -c 'compile "$@"' - {} "${flags[@]}" "${headers[@]}" >&2
ar crs "$work/librocksdb.a" "$work"/*.o
rm "$work"/*.cc "$work"/*.o
# Whoever else has built it meanwhile has built the same.
mv -T "$work" "$out" 2>/dev/null || [ -f "$out/librocksdb.a" ]
trap - EXIT
echo "$out"
