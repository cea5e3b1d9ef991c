#!/bin/bash
# Builds all files of a release of HEAD. On the same Debian with the same toolchains, they have the same
# bytes wherever the checkout and the caches are.
#
#   build.sh CACHE_DIR CARGO_DEB OUT_DIR
#
# REGISTRY is the prefix of the image's names. ARCH is amd64 or arm64; the default is this machine's.
set -euo pipefail
shopt -s inherit_errexit
umask 022
cache=$(realpath -m "$1") cargo_deb=$(realpath "$2") out=$(realpath -m "$3")
cd "$(dirname "$0")/../.."
# shellcheck source=archive.bash
. deploy/release/archive.bash
# shellcheck source=target.bash
. deploy/release/target.bash
# shellcheck source=cross.bash
. deploy/release/cross.bash
# shellcheck source=../pgo/flags.bash
. deploy/pgo/flags.bash

for program in go jq dpkg-shlibdeps; do
    command -v $program >/dev/null || { echo "a release needs $program" >&2; exit 1; }
done
[ -z "$(git status --porcelain)" ] || { echo 'a release is built from a commit; commit the changes first' >&2; exit 1; }
ORRERY_COMMIT=$(git rev-parse --short=12 HEAD)
SOURCE_DATE_EPOCH=$(git log -1 --format=%ct)
export ORRERY_COMMIT SOURCE_DATE_EPOCH LC_ALL=C TZ=UTC CARGO_TARGET_DIR=$cache/target
registry=${REGISTRY:-localhost}
# Compilers record their working directory without symbolic links, so the mappings below must not have any.
cd -P .
CARGO_HOME=$(realpath -m "${CARGO_HOME:-$HOME/.cargo}")
export CARGO_HOME
work=$(mktemp -d -t orrery-release-XXXXXX)
trap 'rm -rf "$work"' EXIT

cargo_flags=(--release --locked) deb_flags=() binary=$CARGO_TARGET_DIR/release/orrery cxx=${CXX:-c++}
if [ -n "$emulator" ]; then
    use_cross_toolchain "$cache" "$cpu"
    export SYSROOT=$work/sysroot QEMU_LD_PREFIX=$work/sysroot
    fetch_libraries "$SYSROOT" "$arch"
    triple=$cpu-unknown-linux-gnu
    deb_flags=(--target "$triple") binary=$CARGO_TARGET_DIR/$triple/release/orrery cxx=$cpu-linux-gnu-g++
fi

# Paths end up in panic messages, assertions and debug information. Later mappings take precedence.
for mapping in "$PWD=/orrery" "$CARGO_HOME=/cargo" "$(rustc --print sysroot)=/rust" "$CARGO_TARGET_DIR=/target"; do
    rust_flags+=("--remap-path-prefix=$mapping")
done
export CXXFLAGS="-ffile-prefix-map=$CARGO_HOME=/cargo"
export CFLAGS="$CXXFLAGS -ffile-prefix-map=$CARGO_TARGET_DIR=/target"
# jemalloc would take these from the CPU and the kernel that build it. Linux maps memory beyond 48 bits only on request.
export JEMALLOC_SYS_WITH_LG_VADDR=48 JEMALLOC_SYS_WITH_LG_HUGEPAGE=21
if [ "$arch" = arm64 ]; then
    CXXFLAGS+=' -march=armv8-a+crc+aes+crypto'
    # jemalloc aborts if the kernel's pages are larger than it was built for.
    export JEMALLOC_SYS_WITH_LG_PAGE=16
fi

# RocksDB is divided into units by the number of cores, which this caps.
rocksdb_env=("CXX=$cxx" OMP_THREAD_LIMIT=4)
# Only the stored profile keeps a release reproducible. The one for amd64 must exist.
unset PGO_PROFILE
if [ -z "$emulator" ] && { [ "$arch" = amd64 ] || [ -f "$(stored_profile)" ]; }; then
    use_profile "$cache/pgo"
fi
export_rust_flags
build_beside_rocksdb "$cache/rocksdb" "${cargo_flags[@]}"
if [ "$arch" = amd64 ]; then
    cargo build "${cargo_flags[@]}" --bin orrery
else
    # GNU ld does not look back for the compression libraries that the separate RocksDB needs. Rust's lld
    # does, but is the default only on amd64.
    cargo rustc "${cargo_flags[@]}" --bin orrery -- -Clink-arg=-fuse-ld=lld \
        "-Clink-arg=-B$(rustc --print target-libdir)/../bin/gcc-ld"
fi

versions=$(run_target "$binary" version -w json)
version=$(jq -r .version <<<"$versions") etcd_version=$(jq -r .etcdVersion <<<"$versions")
name=orrery-$version-linux-$arch
mkdir -p "$work/out" "$work/$name/bin" "$work/chart"

deploy/release/share.sh "$binary"
"$cargo_deb" "${deb_flags[@]}" --no-build --dbgsym --quiet --output "$work/out/" >/dev/null

cp "$binary" "$work/$name/bin/orrery"
deploy/separate-symbols.sh "$work/$name/bin/orrery"
mv "$work/$name/bin/orrery.debug" "$work/out/$name.debug"
GOARCH=$arch deploy/release/etcdctl.sh "$work/$name/bin/etcdctl"
programs=("$work/$name/bin/"{orrery,etcdctl})
ln -s orrery "$work/$name/bin/etcdutl"
cp -r "$(dirname "$binary")/share" "$work/$name"
git archive HEAD LICENSE ./*.md docs | tar --extract --directory "$work/$name"
# systemd then searches /usr/local/bin and /usr/bin.
sed 's|^ExecStart=/usr/bin/|ExecStart=|' deploy/systemd/orrery.service >"$work/$name/orrery.service"
archive "$work" --mode=u=rwX,go=rX "$name" | compress >"$work/out/$name.tar.gz"

# kubeadm runs REPOSITORY/etcd:TAG, and compares the tag with etcd's version.
deploy/release/image.sh "${programs[@]}" "$registry/orrery:$version" \
    "$registry/orrery/etcd:$etcd_version-orrery.$version" >"$work/out/$name.oci.tar"
deploy/release/sbom.sh "${programs[@]}" >"$work/out/$name.cdx.json"

cp -r --dereference deploy/helm/orrery "$work/chart"
sed -i "s|^  repository: localhost/|  repository: $registry/|" "$work/chart/orrery/values.yaml"
archive "$work/chart" --mode=u=rwX,go=rX orrery | compress >"$work/out/orrery-$version.tgz"

sums=$(cd "$work/out" && sha256sum -- *)
echo "$sums" >"$work/out/SHA256SUMS"
mkdir -p "$out"
cp "$work/out"/* "$out"
echo "$sums"
echo "release $version of $ORRERY_COMMIT for $arch is in $out"
