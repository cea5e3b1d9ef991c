#!/bin/bash
# Installs what the harness uses of the system and is missing, where that is possible.
set -euo pipefail

declare -A packages=(
    [ip]=iproute2 [tc]=iproute2 [nft]=nftables [iptables]=iptables [nsenter]=util-linux
    [unshare]=util-linux [setpriv]=util-linux [mkfs.ext4]=e2fsprogs [fallocate]=util-linux [perl]=perl-base
    [eatmydata]=eatmydata [fsfreeze]=util-linux
)
missing=()
for tool in "${!packages[@]}"; do
    PATH=$PATH:/usr/sbin:/sbin command -v "$tool" >/dev/null || missing+=("${packages[$tool]}")
done
exec "$(dirname "$0")/../tests/install-packages.sh" "${missing[@]}"
