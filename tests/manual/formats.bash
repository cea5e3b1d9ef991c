#!/bin/bash
# Opens data that a released build wrote; see tests/fixtures/data/README.md. A scenario in formats/ defines:
#
#   create   starts the members and writes the data; runs only with RECORD=1
#   show     prints the state that the format adds
#
# Both use the current names of commands, which the recording build may have known under others.

# The prefix of the keys that the members serve.
KEYS=/

one_member() {
    rm m2.env m3.env
    set_all ETCD_INITIAL_CLUSTER=m1=http://127.0.0.1:2380
}

start_members() {
    for file in m?.env; do start_member "${file%.env}"; done
    eventually etcdctl get "$KEYS" --consistency=s
}

# write_keys PREFIX: three versions of one key, a deleted key, and one with a lease of 30 years.
write_keys() {
    for version in 1 2 3; do eventually etcdctl put "$1/key" "value $version"; done
    etcdctl put "$1/deleted" value
    etcdctl del "$1/deleted"
    etcdctl put "$1/leased" value --lease "$(etcdctl lease grant 1000000000 | cut -d ' ' -f 2)"
}

# The restart flushes the store, so that later writes are only in the Raft log.
write_to_store_and_log() {
    write_keys /store
    stop_member m1
    start_member m1
    write_keys /log
}

start_source() {
    etcd --data-dir source.etcd --listen-client-urls http://127.0.0.9:2379 --advertise-client-urls http://127.0.0.9:2379 \
        --listen-peer-urls http://127.0.0.9:2380 &>source.log &
    ETCDCTL_ENDPOINTS=127.0.0.9:2379 write_keys /source
}

# Prints all keys at each revision, or the error if it is compacted.
all_revisions() {
    local revision last
    last=$(etcdctl get "$KEYS" --consistency=s -w json | jq .header.revision)
    for ((revision = 1; revision <= last; revision++)); do
        { etcdctl get --prefix "$KEYS" --rev "$revision" --consistency=s -w fields 2>&1 || true; } | grep -v '^{\|ID"\|"RaftTerm"\|"Revision"'
    done
}

has_recorded_state() {
    all_revisions | diff keys.txt - && show | diff state.txt -
}

# open_fixture NAME FORMAT: leaves the members running. FORMAT is the highest of their data directories.
open_fixture() {
    local archive
    archive=$(dirname "${BASH_SOURCE[0]}")/../fixtures/data/$1.tar.gz
    configure_cluster
    export ETCDCTL_ENDPOINTS=127.0.0.1:2379
    if [ -n "$RECORD" ]; then
        create
        all_revisions >keys.txt
        show >state.txt
        orrery --version >version.txt
        for file in m?.env; do kill_member "${file%.env}"; done
        shopt -s nullglob
        tar --create --gzip --sparse --hole-detection=raw --owner=0 --group=0 --file "$archive" \
            --exclude=reserve --exclude='LOG*' -- *.{env,orrery,audit,backup,key,txt}
        exit
    fi
    rm m?.env
    tar --extract --no-same-owner --file "$archive"
    grep -q 'value 3' keys.txt
    start_members
    eventually has_recorded_state
    jq -se "map(.format) | max == $2" m?.orrery/member/orrery.json
}

assert_write_survives_restart() {
    eventually etcdctl put /new value
    stop_member m1
    start_member m1
    eventually has_value /new value
}
