#!/bin/bash
# Prints the directory of a `go` that can build tests/go.mod. If the system has none, Debian's downloads one.
set -euo pipefail
here=$(dirname "$(realpath "$0")")
own=$HOME/.cache/orrery/tools/go
version=1.26.8

# Since 1.21, `go` fetches the toolchain that go.mod requires, unless it is configured not to.
is_usable() {
    (cd "$here" && [ -n "$(go env GOTOOLCHAIN)" ] && go list -m) &>/dev/null
}

PATH=$own/bin:$PATH
command -v go >/dev/null || "$here/install-packages.sh" golang-go
if ! is_usable; then
    echo "downloading Go $version" >&2
    module=golang.org/toolchain@v0.0.1-go$version.linux-$(go env GOHOSTARCH)
    checksum=$(awk -v module="$module" '$1 "@" $2 == module { print $3 }' "$here/go-toolchain.sum")
    download=$(cd / && go mod download -json "$module") || { echo "$download" >&2; exit 1; }
    grep -qF "\"Sum\": \"$checksum\"" <<<"$download" || { echo "$module differs from go-toolchain.sum" >&2; exit 1; }
    mkdir -p "$(dirname "$own")"
    work=$(mktemp -d "$own-XXXXXX")
    trap 'rm -rf "$work"' EXIT
    cp -rT --no-preserve=mode "$(go env GOMODCACHE)/$module" "$work"
    # A module has no executable files and no nested go.mod.
    chmod -R +x "$work/bin" "$work/pkg/tool"
    find "$work" -name _go.mod -exec sh -c 'cp "$1" "${1%_go.mod}go.mod"' - {} \;
    rm -rf "$own"
    mv "$work" "$own"
    hash -r
fi
dirname "$(command -v go)"
