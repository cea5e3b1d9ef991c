#!/bin/bash
# Toolchains for building a release for another architecture.

# fetch_libraries DIR ARCH: unpacks Debian's current run-time libraries, and keeps their packages in DIR.
# The copies that come with the cross compiler get no security updates.
fetch_libraries() (
    local apt=(apt-get -qq -o "APT::Architecture=$2" -o "APT::Architectures=$2" -o APT::Sandbox::User=root
        -o "Dir::State::Lists=$1/apt" -o "Dir::Cache=$1/apt" -o Dir::State::status=/dev/null)
    mkdir -p "$1/apt/partial"
    cd "$1" || exit
    "${apt[@]}" update
    "${apt[@]}" download libc6 libgcc-s1 libstdc++6
    for package in ./*.deb; do dpkg-deb --extract "$package" .; done
    # The emulator would follow absolute links out of the directory.
    find . -lname '/*' -printf '%p %l\n' | while read -r link target; do ln -sfr ".$target" "$link"; done
)

# use_cross_toolchain CACHE_DIR CPU: sets the variables for cargo, and adds to `cargo_flags`.
use_cross_toolchain() {
    local gnu=$2-linux-gnu triple=$2-unknown-linux-gnu version toolchain name
    hash "$gnu-g++" "qemu-$2-static" 2>/dev/null || tests/install-packages.sh "g++-${gnu/_/-}" qemu-user-static
    name=$(tr a-z- A-Z_ <<<"$triple")
    export "CARGO_TARGET_${name}_LINKER=$gnu-gcc" OBJCOPY=$gnu-objcopy
    cargo_flags+=(--target "$triple")
    [ ! -d "$(rustc --print target-libdir --target "$triple")" ] || return 0

    # Without the target's standard library, build it from the sources of the same Rust version.
    command -v micromamba >/dev/null || { echo "run \`rustup target add $triple\` first" >&2; exit 1; }
    version=$(rustc --version | cut -d' ' -f2)
    toolchain=$1/rust-$version
    [ -d "$toolchain/lib/rustlib/src" ] ||
        micromamba create --yes --quiet --no-deps --prefix "$toolchain" --channel conda-forge \
            {rust,rust-src,"rust-std-$(rustc --print host-tuple)"}="$version"
    export PATH=$toolchain/bin:$PATH RUSTC_BOOTSTRAP=1
    cargo_flags+=(-Zbuild-std)
}
