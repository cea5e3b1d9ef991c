#!/bin/bash
# Installs Debian packages, as root or through sudo. Fails, and names them, where it can't.
#
#   install-packages.sh PACKAGE...
set -euo pipefail

[ $# -gt 0 ] || exit 0
as_root=()
if [ "$(id -u)" != 0 ]; then
    as_root=(sudo)
fi
apt() {
    "${as_root[@]}" apt-get "$@" >/dev/null
}

if command -v apt-get >/dev/null && { [ "$(id -u)" = 0 ] || command -v sudo >/dev/null; }; then
    echo "installing $*" >&2
    install=(install -y --no-install-recommends "$@")
    # The lists of a new machine are empty or outdated.
    if apt "${install[@]}" 2>/dev/null || { apt update && apt "${install[@]}"; }; then
        exit 0
    fi
fi
echo "Cannot install these Debian packages; install them or their equivalents: $*" >&2
exit 1
