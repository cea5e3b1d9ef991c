#!/bin/bash
# Prints a directory with Kubernetes and Helm from conda-forge, and with Debian's container runtime. The
# packages are unpacked into the cache, because installing them would start containerd.
set -euo pipefail

kubernetes=1.34 helm=4
tools=${XDG_CACHE_HOME:-$HOME/.cache}/orrery/tools/node-$kubernetes-helm-$helm
if [ ! -f "$tools/complete" ]; then
    rm -rf "$tools"
    micromamba create --yes --quiet --prefix "$tools" --channel conda-forge \
        kubernetes-{server,node,client}=$kubernetes kubernetes-helm=$helm >&2
    cd "$tools"
    packages=(containerd runc containernetworking-plugins busybox-static)
    { apt-get download -qq "${packages[@]}" || { apt-get update -qq && apt-get download -qq "${packages[@]}"; }; } >&2
    for package in ./*.deb; do
        dpkg-deb --extract "$package" debian
        rm "$package"
    done
    touch complete
fi
echo "$tools"
