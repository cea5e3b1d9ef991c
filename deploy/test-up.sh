#!/bin/bash
# Has `orrery up --compose` start three regions on a local engine, breaks and changes them while clients
# are counted, and takes everything down. Usage: deploy/test-up.sh BINARY
#
# Needs root where no engine runs: engine.sh starts one.
set -euo pipefail

orrery=$(realpath "$1")
cd "$(dirname "$0")"
work=$(mktemp -d -t orrery-up-XXXXXX)
source engine.sh
mkdir "$work/here"
cd "$work/here"

finish() {
    status=$?
    set +e
    if [ "$status" -ne 0 ]; then
        docker ps --all
        for container in $(docker ps --all --quiet); do docker logs --tail 5 "$container"; done
        [ -z "$engine" ] || tail -n 20 "$work/engine.log"
    fi
    [ ! -e _output ] || "$orrery" down
    stop_engine
    rm -rf "$work"
    exit "$status"
}

# What runs of the cluster, a line each.
containers() {
    docker ps --format '{{.Names}}' | sed -n 's/^orrery-[0-9]*-//p' | sort | paste -s -d ' '
}

expect() {
    if [ "$2" != "$3" ]; then
        echo "$1: got '$2', want '$3'" >&2
        return 1
    fi
}

trap finish EXIT
ensure_engine

"$orrery" up --compose --regions eastus,eastus2,centralus
expect "containers" "$(containers)" "centralus-0 eastus-0 eastus2-0 wan"
"$orrery" verify

# The clients of the regions that are left see nothing worse than a pause.
"$orrery" sla --for 45s --rate 5 --report "$work/sla" &
counting=$!
sleep 5
"$orrery" chaos kill leader --for 5s
"$orrery" chaos pause eastus2-0 --for 5s
"$orrery" chaos lose-region leader --for 5s
wait "$counting"
"$orrery" chaos hang-disk eastus2-0 --for 2s
"$orrery" chaos slow-disk leader --for 2s
"$orrery" chaos cut-link eastus-0 centralus-0 --for 2s
"$orrery" chaos lose-packets centralus-0 --for 2s
expect "containers after faults" "$(containers)" "centralus-0 eastus-0 eastus2-0 wan"

"$orrery" up --regions eastus,eastus2,centralus,westus2
"$orrery" up --regions eastus2,centralus,westus2
expect "containers after a change" "$(containers)" "centralus-0 eastus2-0 wan westus2-0"
"$orrery" verify

"$orrery" down
expect "what is left" "$(docker ps --all --quiet)$(docker images --quiet 'orrery-*')$(ls)" ""
echo "up --compose: containers were killed, paused, cut off and replaced, and nothing was lost"
