#!/bin/bash
# `make test-fast`: formatting, and the tests that need no server process and no simulation.
set -uo pipefail
cd "$(dirname "$0")/.." || exit
. tests/steps.sh

step format cargo fmt --all --check
step unit-tests make --no-print-directory rust-tests TARGETS='--lib --test tidy --test pure'
finish 'make test-fast'
