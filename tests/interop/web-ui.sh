#!/bin/bash
# Tests the web UI in Chromium, in a network namespace that has only loopback.
#
#   web-ui.sh ORRERY PEERS      SCREENSHOTS=DIR saves a screenshot of each page and layout
set -euo pipefail
ORRERY_BIN=$(realpath "$1") ETCD=$2/etcd
cd "$(dirname "$0")"

if ! { command -v chromedriver && command -v pk12util; } >/dev/null && ! ../install-packages.sh chromium chromium-driver libnss3-tools; then
    echo 'SKIPPED web UI in a browser: Chromium, ChromeDriver and the NSS tools are not installed'
    exit 0
fi
CHROMEDRIVER=$(command -v chromedriver)
export ORRERY_BIN ETCD CHROMEDRIVER
work=$(mktemp -d -t orrery-web-ui-XXXXXX)
trap 'rm -rf "$work"' EXIT
go test -c -o "$work/test" .
as_root=()
[ "$(id -u)" = 0 ] || as_root=(--map-root-user)
unshare "${as_root[@]}" --net --mount --pid --fork --kill-child --mount-proc \
    sh -c 'ip link set lo up && exec "$@"' - "$work/test" -test.v -test.timeout 10m -test.run WebUIInABrowser
