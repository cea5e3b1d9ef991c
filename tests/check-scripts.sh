#!/bin/bash
# Runs shellcheck on all shell scripts, except those in unlinted-scripts.txt, which predate this check.
set -euo pipefail
cd "$(dirname "$0")/.."

if ! command -v shellcheck >/dev/null && ! tests/install-packages.sh shellcheck; then
    echo 'SKIPPED lints of shell scripts: shellcheck is not installed'
    exit 0
fi
git grep --untracked -lE '^#!(/usr/bin/env |/bin/)(ba)?sh' -- ':!*.rs' ':!*.go' ':!*.md' \
    | grep -vxFf tests/unlinted-scripts.txt | xargs shellcheck --external-sources --source-path=SCRIPTDIR
