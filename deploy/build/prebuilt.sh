#!/bin/bash
# Puts files that prebuilt.txt pins into a directory. On failure it says why and installs none; the caller then builds from source.
#
#   prebuilt.sh DIR FILE_NAME...
set -euo pipefail

dir=$1
shift
names=$*
give_up() {
    echo "not using a prebuilt ${names%% *}: $1" >&2
    exit 1
}
[ "${PREBUILT:-1}" != 0 ] || give_up 'PREBUILT=0'
[ "$(uname -sm)" = 'Linux x86_64' ] || give_up 'there is one only for Linux on amd64'
command -v micromamba >/dev/null || give_up 'micromamba is not installed'

mkdir -p "$dir"
work=$(mktemp -d "$dir/download-XXXXXX")
trap 'rm -rf "$work"' EXIT
packages=() files=()
for name; do
    read -r package path checksum < <(grep -F "/$name " "$(dirname "$0")/prebuilt.txt") || give_up "$name is not pinned"
    packages+=("$package")
    files+=("$work/env/$path")
    echo "$checksum  $work/env/$path" >>"$work/checksums"
done
micromamba create --yes --quiet --no-deps --always-copy --prefix "$work/env" --override-channels --channel conda-forge \
    "${packages[@]}" >&2 || give_up 'the download failed'
sha256sum --check --quiet "$work/checksums" >&2 || give_up 'its checksum differs'
mv "${files[@]}" "$dir"
