#!/bin/bash
# The architecture that a release is for: ARCH, by default this machine's. Sets `arch`, `cpu`, and
# `emulator`, which is empty unless the programs need one here.

arch=${ARCH:-$(dpkg --print-architecture)}
case $arch in
amd64) cpu=x86_64 ;;
arm64) cpu=aarch64 ;;
*) echo "ARCH must be amd64 or arm64, not '$arch'" >&2 && exit 2 ;;
esac
emulator=
[ "$arch" = "$(dpkg --print-architecture)" ] || emulator=qemu-$cpu-static

# run_target PROGRAM [ARGUMENT...]
run_target() {
    ${emulator:+"$emulator"} "$@"
}

# libraries PROGRAM: prints the paths of its shared libraries, which are below SYSROOT in a cross build.
libraries() {
    if [ -n "$emulator" ]; then "$emulator" -E LD_TRACE_LOADED_OBJECTS=1 "$1"; else ldd "$1"; fi | grep -o '/[^ ]*'
}
