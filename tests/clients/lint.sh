#!/bin/bash
# Lints the Python and JavaScript of tests/clients and tests/suites. `make go-check` has the Go.
set -euo pipefail
cd "$(dirname "$0")/../.."
tools=$HOME/.cache/orrery/tools/linters
mkdir -p "$tools"
. tests/suites/functions.bash

if command -v python3 >/dev/null; then
    (cd "$tools" && pip_install ruff==0.17.8)
    "$tools/venv/bin/ruff" check --no-cache --line-length 100 --select E,F,B,I,UP,ANN tests/{clients,suites}
    "$tools/venv/bin/ruff" format --no-cache --line-length 100 --check tests/{clients,suites}
else
    echo 'SKIPPED lints of Python: Python is not installed'
fi
if command -v npm >/dev/null; then
    npm install --prefix "$tools" --silent --ignore-scripts --no-audit --no-fund --prefer-offline @biomejs/biome@2.6.11
    "$tools/node_modules/.bin/biome" check --indent-style=space --line-width=100 --error-on-warnings tests/clients/node
else
    echo 'SKIPPED lints of JavaScript: npm is not installed'
fi
