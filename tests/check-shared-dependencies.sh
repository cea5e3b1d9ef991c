#!/bin/bash
# Fails if `make run` and the tests give a dependency different features, so that it would be compiled twice.
set -euo pipefail
cd "$(dirname "$0")/.."

# Only the workspace's crates depend on `fail`.
features() {
    cargo tree --locked --prefix none --format '{p} {f}' "$@" | sed '/^orrery/d; /^fail /d; s/ (\*)$//' | sort -u
}
for_run=$(features --features shared-dependencies --edges normal,build)
for_tests=$(features --workspace)
if comm -23 <(echo "$for_run") <(echo "$for_tests") | grep . >&2; then
    echo 'The tests enable further features of these crates. Add them to shared-dependencies in Cargo.toml.' >&2
    exit 1
fi
