#!/bin/bash
# Writes the man pages and shell completions of a binary into the directory `share` next to it.
#
#   share.sh ORRERY
set -euo pipefail
# shellcheck source=target.bash
. "$(dirname "$0")/target.bash"

orrery=$1 share=$(dirname "$1")/share
rm -rf "$share"
run_target "$orrery" completion --man "$share/man/man1"
gzip -9 --no-name "$share"/man/man1/*
for target in bash:bash-completion/completions/orrery zsh:zsh/vendor-completions/_orrery \
    fish:fish/vendor_completions.d/orrery.fish; do
    file=$share/${target#*:}
    mkdir -p "$(dirname "$file")"
    run_target "$orrery" completion "${target%%:*}" >"$file"
done
