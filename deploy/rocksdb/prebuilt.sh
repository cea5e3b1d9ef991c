#!/bin/bash
# Prints a directory with conda-forge's static RocksDB, or fails. Releases never use it; see build.sh.
#
#   prebuilt.sh CACHE_DIR
set -euo pipefail
cd "$(dirname "$0")/../.."

# The bindings and src/encrypted_fs are compiled against the crate's headers.
version=$(sed -n '/^name = "librocksdb-sys"/{n;s/.*+\(.*\)"/\1/p}' Cargo.lock)
if ! grep -qF "rocksdb=$version=" deploy/build/prebuilt.txt; then
    echo "not using a prebuilt librocksdb.a: deploy/build/prebuilt.txt does not pin version $version" >&2
    exit 1
fi
out=$1/prebuilt-$version-$(grep -F '.a ' deploy/build/prebuilt.txt | sha256sum | cut -c1-12)
if [ ! -d "$out" ]; then
    mkdir -p "$1"
    work=$(mktemp -d "$1/building-XXXXXX")
    trap 'rm -rf "$work"' EXIT
    # It needs a newer libstdc++ than Debian 12 has. The linker searches this directory first.
    deploy/build/prebuilt.sh "$work" librocksdb.a libstdc++.a
    strip --strip-debug "$work/libstdc++.a"
    # It refers to these codecs, although the store uses only LZ4.
    for codec in snappy:libsnappy-dev zstd:libzstd-dev z:zlib1g-dev; do
        archive=/usr/lib/x86_64-linux-gnu/lib${codec%:*}.a
        [ -f "$archive" ] || tests/install-packages.sh "${codec#*:}"
        cp "$archive" "$work"
    done
    mv "$work/librocksdb.a" "$work/rocksdb.a"
    echo 'GROUP(rocksdb.a libsnappy.a libzstd.a libz.a)' >"$work/librocksdb.a"
    # Cargo supplies LZ4. Any other undefined symbol means that the archives do not fit this system.
    echo 'int main() {}' | LC_ALL=C "${CXX:-c++}" -x c++ - -o "$work/probe" -L"$work" -lrocksdb \
        -Wl,--undefined=rocksdb_open,--warn-unresolved-symbols 2>"$work/probe.log"
    if grep 'undefined reference' "$work/probe.log" | grep -v LZ4_ >&2; then
        echo 'not using a prebuilt librocksdb.a: it does not link here' >&2
        exit 1
    fi
    rm "$work"/probe*
    mv -T "$work" "$out" 2>/dev/null || [ -d "$out" ]
fi
echo "$out"
