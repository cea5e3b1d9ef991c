#!/bin/bash
# Moves the symbols of a built program into a file beside it, `PROGRAM.debug`:
#
#   separate-symbols.sh PROGRAM
#
# A fifth is left of the program. Whoever has that file beside it, or its package installed, reads names and
# lines in a crash report as before. Nothing is done for a program that has none any more.
set -euo pipefail

program=$(realpath "$1")
# Not a pipe into `grep -q`, whose early exit can kill readelf and so hide a match.
sections=$(readelf --sections --wide "$program")
[[ $sections == *' .debug_line '* ]] || exit 0
work=$(mktemp -d "$(dirname "$program")/.symbols-XXXXXX")
trap 'rm -rf "$work"' EXIT
name=${program##*/}

"${OBJCOPY:-objcopy}" --only-keep-debug --compress-debug-sections=zlib "$program" "$work/$name.debug"
# The link names the file and its checksum, not its place.
(cd "$work" && "${OBJCOPY:-objcopy}" --strip-all --add-gnu-debuglink="$name.debug" "$program" "$name")
mv -f "$work/$name.debug" "$program.debug"
# A new file in its place: cargo's own one has more names, and somebody may be running this one.
mv -f "$work/$name" "$program"
