#!/bin/bash
# Prints a directory with Flux's helm-controller, and the CRDs that it needs. The first run builds it.
set -euo pipefail
shopt -s inherit_errexit

helm_controller=1.7.3 source_controller=1.10.3
tools=${XDG_CACHE_HOME:-$HOME/.cache}/orrery/tools/flux-$helm_controller-$source_controller

# download MODULE@VERSION: prints its directory.
download() {
    go mod download -C "$tools" -json "github.com/fluxcd/$1" | jq -r .Dir
}

if [ ! -f "$tools/complete" ]; then
    rm -rf "$tools"
    mkdir -p "$tools"
    helm=$(download helm-controller@v$helm_controller) source=$(download source-controller@v$source_controller)
    install -D -m 644 -t "$tools/crds" {"$helm","$source"}/config/crd/bases/*.yaml
    # `go install` rejects a module with replacements, and the module's archive omits its ./api.
    cp -r --no-preserve=mode "$helm" "$tools/source"
    go mod edit -C "$tools/source" -dropreplace github.com/fluxcd/helm-controller/api
    CGO_ENABLED=0 go build -C "$tools/source" -mod=mod -gcflags='all=-N -l -dwarf=false' -o ../helm-controller . >&2
    rm -rf "$tools/source"
    touch "$tools/complete"
fi
echo "$tools"
