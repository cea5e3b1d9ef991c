#!/bin/bash
# Setup, faults and assertions shared by the pages. The page's time limit bounds all waits.

# The default timeouts (2 s and 5 s) are too short for an unoptimised binary on a loaded machine.
export ETCDCTL_DIAL_TIMEOUT=30s ETCDCTL_COMMAND_TIMEOUT=30s

# run_section PAGE HEADING: runs the commands of another page that this page builds on.
run_section() {
    extract "$1" -v section="$2" >section.md
    # shellcheck source=/dev/null
    . ./section.md
}

configure_cluster() {
    run_section get-started/quickstart 'Configure the example cluster'
}

start_cluster() {
    run_section get-started/quickstart 'Start the example cluster'
}

example_cluster() {
    configure_cluster
    start_cluster
}

cluster_with_backup() {
    configure_cluster
    run_section operate/backup 'Configure the members'
    start_cluster
    eventually orrery backup status
}

# kill_member NAME
kill_member() {
    kill -KILL "$(cat "$1.pid")"
    wait "$(cat "$1.pid")" || true
}

eventually() {
    until "$@"; do sleep 0.2; done
}

# `set -e` ignores a command negated with `!`, but not a function that returns its status.
fails() {
    ! "$@"
}

# json_matches FILTER COMMAND...
json_matches() {
    local json
    json=$("${@:2}" -w json) && jq -e "$1" <<<"$json"
}

# has_value KEY VALUE
has_value() {
    local value
    value=$(etcdctl get "$1" --print-value-only) && [ "$value" = "$2" ]
}

# has_voters COUNT: the cluster has exactly COUNT members, all of them started voters.
has_voters() {
    json_matches ".members | length == $1 and all(.name and (.isLearner | not))" etcdctl member list
}

# member_id NAME
member_id() {
    etcdctl member list | awk -F ', ' -v name="$1" '$3 == name { print $1 }'
}

wait_for_backup() {
    local current
    current=$(etcdctl get any -w json | jq .header.revision)
    eventually json_matches ".restorable.revision >= $current" orrery backup status
}

# The quickstart writes this key.
assert_cluster_intact() {
    has_voters 3
    has_value greeting hello
}
