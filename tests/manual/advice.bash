#!/bin/bash
# Functions for the scenarios in advice/. Each causes a fault, waits for its finding with `found`,
# does what `orrery status` advises, and ends with `resolved`. Commands, flags and procedures are
# taken from the printed advice. tests/tidy/advice.rs checks that no finding is left out.

# advised_cluster [SETUP...]: starts the example cluster with --members and a writer.
advised_cluster() {
    configure_cluster
    use_members_flag
    "$@"
    start_cluster
    start_writer
    wait_for_write
}

# status_matches JQ_ARGUMENT...
status_matches() {
    orrery status -w json --timeout 5s >status.json || true
    [ -s status.json ] && jq -er "$@" status.json && return
    sleep 0.5
    return 1
}

# found CODE [WORDS]: waits for a finding whose advice has WORDS, and keeps the advice in $fix.
found() {
    # shellcheck disable=SC2016 # These are jq's variables.
    fix=$(eventually status_matches --arg code "$1" --arg words "${2:-}" \
        '[.findings[] | select(.code == $code).fix | select(contains($words))][0] // false' | tail -n 1)
    fails grep -iwE 'delete|erase|wipe|empty|rm' <<<"$fix"
}

# resolved CODE...: waits until all members report, and none of these findings is left.
resolved() {
    # shellcheck disable=SC2016
    eventually status_matches --arg codes "$*" '.failureTolerance != null and all(.members[]; .state == "up" and .release)
        and all(.findings[]; .code | IN($codes | splits(" ")) | not)'
    assert_no_write_lost
}

# quoted N [PLACEHOLDER=VALUE...]: prints the Nth text in backquotes of the advice.
quoted() {
    local text pair
    text=$(cut -sd '`' -f $(($1 * 2)) <<<"$fix")
    for pair in "${@:2}"; do text=${text//"${pair%%=*}"/${pair#*=}}; done
    grep . <<<"$text"
}

# follow N [PLACEHOLDER=VALUE...]: runs that text as a command.
follow() {
    local command
    command=$(quoted "$@") && eval "$command"
}

# restart_with FLAGS MEMBER...: a rolling restart with further flags.
restart_with() {
    local flag name member
    for member in "${@:2}"; do
        for flag in $1; do
            name=${flag%%=*} name=${name#--} name=${name//-/_}
            echo "ETCD_${name^^}=${flag#*=}" >>"$member.env"
        done
        stop_member "$member"
        start_member "$member"
        wait_healthy
    done
}

# Runs the section of the manual that the advice names.
follow_page() {
    [[ $fix =~ docs/([a-z/-]+)\.md#([a-z-]+) ]]
    local page=${BASH_REMATCH[1]} anchor=${BASH_REMATCH[2]}
    run_section "$page" "$(sed -n 's/^#\+ //p' "${docs:?}/$page.md" | grep -ix "${anchor//-/.}")"
}

# put_random KEY BYTES
put_random() {
    head -c "$2" /dev/urandom | etcdctl put "$1"
}

# fill_disk DIRECTORY MIB: leaves that much free, with the file `other`.
fill_disk() {
    fallocate --length $(($(df --output=avail -B1 "$1" | tail -n 1) - $2 * 1024 * 1024)) "$1/other"
}
