#!/bin/bash
# Prints the command for an LLVM tool with the same major version as rustc's LLVM, because the
# profile format changes between versions. Installs the Debian package if necessary.
#
#   llvm-tool.sh TOOL PACKAGE
set -euo pipefail
cd "$(dirname "$0")/../.."

major=$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
if [[ $("$1" --version 2>/dev/null) == *"version $major."* ]]; then
    echo "$1"
else
    command -v "$1-$major" >/dev/null || tests/install-packages.sh "$2-$major"
    echo "$1-$major"
fi
