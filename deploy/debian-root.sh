#!/bin/bash
# Unpacks a minimal Debian into a new directory, for tests. Needs root. It is bootstrapped once, and cached.
#
#   debian-root.sh DIR [PACKAGE...]
#
# With ARCH set to another architecture than this machine's, the essential packages are only unpacked.
set -euo pipefail

root=$1 packages=$(IFS=, && echo "${*:2}")
host=$(dpkg --print-architecture)
arch=${ARCH:-$host}
cached=$HOME/.cache/orrery/base/bookworm-$arch${packages:+-$packages}.tar

mkdir "$root"
if [ -f "$cached" ]; then
    tar --extract --file "$cached" --directory "$root"
else
    command -v debootstrap >/dev/null || "$(dirname "$0")/../tests/install-packages.sh" debootstrap
    options=(--variant=minbase --arch="$arch" ${packages:+--include="$packages"})
    [ "$arch" = "$host" ] || options+=(--foreign)
    log=$(debootstrap "${options[@]}" bookworm "$root") || { echo "$log" >&2; exit 1; }
    mkdir -p "$(dirname "$cached")"
    tar --create --file "$cached.$$" --directory "$root" --one-file-system --exclude='*.deb' .
    mv "$cached.$$" "$cached"
fi
# A package script creates this, and none runs for another architecture.
mkdir -p "$root/usr/local/bin"
# An installer writes this file; debootstrap does not.
echo '127.0.0.1 localhost' >"$root/etc/hosts"
