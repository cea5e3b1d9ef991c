#!/bin/bash
# Prints a directory with Argo CD, the Redis and Helm 3 that it needs, and the CRDs of Argo CD, cert-manager and the
# Prometheus Operator. The `argocd` binary contains the controllers too.
set -euo pipefail
shopt -s inherit_errexit

argocd=3.4.3 cert_manager=1.21.3 operator=0.92.1
tools=${XDG_CACHE_HOME:-$HOME/.cache}/orrery/tools/gitops-$argocd-$cert_manager-$operator

# crds MODULE@VERSION FILE...
crds() {
    local module
    module=$(go mod download -C "$tools" -json "github.com/$1" | jq -r .Dir)
    (cd "$module" && install -D -m 644 -t "$tools/crds" "${@:2}")
}

if [ ! -f "$tools/complete" ]; then
    rm -rf "$tools"
    micromamba create --yes --quiet --prefix "$tools" --channel conda-forge \
        argocd-cli=$argocd redis-server kubernetes-helm=3 >&2
    crds argoproj/argo-cd/v3@v$argocd manifests/crds/{application,appproject}-crd.yaml
    crds cert-manager/cert-manager@v$cert_manager deploy/crds/cert-manager.io_{certificates,issuers}.yaml
    crds prometheus-operator/prometheus-operator@v$operator \
        example/prometheus-operator-crd/monitoring.coreos.com_{podmonitors,prometheusrules}.yaml
    touch "$tools/complete"
fi
echo "$tools"
