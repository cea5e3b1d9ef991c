#!/bin/bash
# Checks a release: the tarball, the package and the image each serve a put and a get on a bare Debian,
# and so does the binary of `cargo install --git`. Needs root.
#
#   test.sh RELEASE_DIR [PART...]     PART: files, tarball, package, image or cargo; default: all
#
# ARCH names the release's architecture, and EMULATOR the program that runs it if it is not this machine's. The package
# is then only unpacked.
set -euo pipefail
release=$(realpath "$1")
cd "$(dirname "$0")/../.."
arch=${ARCH:-$(dpkg --print-architecture)} emulator=${EMULATOR:-}
if [ $# = 1 ]; then
    set -- "$1" files tarball package image
    [ -n "$emulator" ] || set -- "$@" cargo
fi

# The limit on the unpacked image.
image_bytes_max=80000000
work=$(mktemp -d -t orrery-release-test-XXXXXX)
trap 'rm -rf "$work"' EXIT
mkdir "$work/tarball"
tar --extract --file "$release"/orrery-*.tar.gz --directory "$work/tarball" --strip-components=1
etcdctl=$work/tarball/bin/etcdctl

# serves ROOT USER SERVER CLIENT: runs both programs in ROOT, in a network that has only loopback.
serves() {
    mkdir -p "$1/proc" "$1/dev"
    # An installer or a container runtime would provide this file.
    echo '127.0.0.1 localhost' >"$1/etc/hosts"
    [ -z "$emulator" ] || cp "$(command -v "$emulator")" "$1/emulator"
    # shellcheck disable=SC2016
    PREFIX=${emulator:+/emulator} timeout --signal=KILL 120 unshare --net --mount --pid --fork --kill-child bash -euc '
        ip link set lo up
        mount -t proc proc "$1/proc"
        mount --rbind /dev "$1/dev"
        run() { env -i "$(command -v chroot)" --userspec="$2" "$1" $PREFIX "${@:5}"; }
        run "$@" "$3" --data-dir "$(mktemp -u /tmp/orrery-data-XXXXXX)" 2>"$0" &
        run "$@" "$4" --dial-timeout=20s --command-timeout=20s put greeting hello
        [ "$(run "$@" "$4" get greeting --print-value-only)" = hello ]
        run "$@" "$3" status
        run "$@" "$3" --version | grep "^Git SHA: orrery-.*+[0-9a-f]\{12\}$"
    ' "$work/log" "$@" || { cat "$work/log"; return 1; }
}

check_files() {
    (cd "$release" && sha256sum --check --quiet SHA256SUMS)
    jq -e '[.components[].name] | contains(["rocksdb", "aws-lc", "jemalloc", "lz4", "openraft", "libc6",
        "go.etcd.io/etcd/client/v3"]) and (index("proptest") | not)' "$release"/*.cdx.json
    if grep -caF -e "$PWD" -e "$HOME/." "$work/tarball/bin/orrery"; then
        echo 'the binary contains paths of this machine' >&2
        return 1
    fi
}

check_tarball() {
    ls "$work"/tarball/{CHANGELOG.md,docs/operate/rolling-upgrade.md}
    deploy/debian-root.sh "$work/tarball-root" adduser
    cp -r "$work/tarball"/{bin,share} "$work/tarball-root/usr/local"
    serves "$work/tarball-root" 65534:65534 /usr/local/bin/orrery /usr/local/bin/etcdctl
}

check_package() {
    local root=$work/package-root user=orrery:orrery
    deploy/debian-root.sh "$root" adduser
    cp "$release"/orrery_*.deb "$root/orrery.deb"
    cp "$etcdctl" "$root/usr/local/bin"
    if [ -z "$emulator" ]; then
        chroot "$root" dpkg --install /orrery.deb
    else
        dpkg-deb --field "$root/orrery.deb" Architecture Depends
        [ "$(dpkg-deb --field "$root/orrery.deb" Architecture)" = "$arch" ]
        dpkg-deb --extract "$root/orrery.deb" "$root"
        user=65534:65534
    fi
    ls "$root"/usr/share/{man/man1/orrery-status.1.gz,bash-completion/completions/orrery,doc/orrery/docs/operate/rolling-upgrade.md}
    serves "$root" $user /usr/bin/orrery /usr/local/bin/etcdctl
}

check_image() {
    local root=$work/image-root layer bytes
    mkdir "$root"
    layer=$(tar --extract --to-stdout --file "$release"/*.oci.tar manifest.json | jq -r '.[0].Layers[0]')
    tar --extract --to-stdout --file "$release"/*.oci.tar "$layer" | tar --extract --gzip --directory "$root"
    bytes=$(du --summarize --bytes "$root" | cut -f1)
    echo "the unpacked image has $bytes bytes"
    [ "$bytes" -le $image_bytes_max ]
    serves "$root" 10001:10001 /usr/local/bin/orrery /usr/local/bin/etcdctl
}

# Outside the checkout, so that its cargo configuration and prebuilt RocksDB do not apply.
check_cargo() {
    local url=file://$PWD
    (cd "$work" && env -u CARGO_TARGET_DIR -u ROCKSDB_LIB_DIR cargo install --quiet --locked --git "$url" --root cargo orrery)
    deploy/debian-root.sh "$work/cargo-root" adduser
    cp "$work/cargo/bin/orrery" "$etcdctl" "$work/cargo-root/usr/local/bin"
    serves "$work/cargo-root" 65534:65534 /usr/local/bin/orrery /usr/local/bin/etcdctl
}

for part in "${@:2}"; do
    echo "--- $part"
    "check_$part"
done
echo "release: passed ${*:2}"
