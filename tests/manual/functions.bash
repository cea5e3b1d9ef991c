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
    [ "$VARIANT" = production ] || return 0
    use_members_flag
    use_tls
    openssl rand -hex 32 >master.key
    set_all ETCD_ENCRYPTION_KEY_FILE=master.key ETCD_BCRYPT_COST=4
}

# set_all NAME=VALUE...: takes effect when a member starts.
set_all() {
    printf '%s\n' "$@" | tee -a m?.env
}

use_members_flag() {
    export BOOTSTRAP=members
    openssl rand -hex 32 >join.token
    sed -i 's/^ETCD_INITIAL_CLUSTER=/ETCD_MEMBERS=/' m?.env
    set_all ETCD_JOIN_TOKEN_FILE=join.token ETCD_JOIN_REPLACE_INTERVAL=1s
}

# Configures mutual TLS for a cluster that has not started.
use_tls() {
    orrery certs --out certs --host localhost,127.0.0.1,127.0.0.2,127.0.0.3,127.0.0.4
    sed -i 's|http://|https://|g' m?.env
    set_all ETCD_CERT_FILE=certs/server.crt ETCD_KEY_FILE=certs/server.key ETCD_TRUSTED_CA_FILE=certs/client-ca.crt \
        ETCD_PEER_CERT_FILE=certs/peer.crt ETCD_PEER_KEY_FILE=certs/peer.key ETCD_PEER_TRUSTED_CA_FILE=certs/peer-ca.crt \
        ETCD_CLIENT_CERT_AUTH=true ETCD_PEER_CLIENT_CERT_AUTH=true
    export ETCDCTL_CACERT=certs/ca.crt ETCDCTL_CERT=certs/etcdclient.crt ETCDCTL_KEY=certs/etcdclient.key
    printf '%s\n' "cacert=$ETCDCTL_CACERT" "cert=$ETCDCTL_CERT" "key=$ETCDCTL_KEY" proto-default=https >.curlrc
}

act_as_root() {
    ETCDCTL_PASSWORD=$(cat root.password)
    export ETCDCTL_USER=root ETCDCTL_PASSWORD
}

start_cluster() {
    run_section get-started/quickstart 'Start the example cluster'
    [ "$VARIANT" = production ] || return 0
    run_section operate/security 'Enable authentication'
    act_as_root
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

# Repeats the removal until the member is gone: an attempt that has failed may have removed it.
remove_member() {
    local id
    until id=$(set -o pipefail; member_id "$1") && [ -z "$id" ]; do
        etcdctl member remove "$id" || sleep 0.2
    done
}

current_revision() {
    etcdctl get any -w json | jq .header.revision
}

# hashes_agree [FLAG...]: three members have one hash.
hashes_agree() {
    json_matches 'map(.HashKV.hash) | length == 3 and (unique | length == 1)' etcdctl endpoint hashkv "$@"
}

wait_for_backup() {
    local current
    current=$(current_revision)
    eventually json_matches ".restorable.revision >= $current" orrery backup status
}

# The quickstart writes this key.
assert_cluster_intact() {
    has_voters 3
    has_value greeting hello
}

# Writes numbered keys in the background, and lists those that were acknowledged. The writer takes
# the client settings of the last `share_client_settings`.
start_writer() {
    share_client_settings
    touch acknowledged
    (
        set +x
        for ((n = 0; n < 5000; n++)); do
            (
                # shellcheck source=/dev/null
                . ./client.env
                ETCDCTL_DIAL_TIMEOUT=3s ETCDCTL_COMMAND_TIMEOUT=3s etcdctl put "/written/$n" value
            ) >/dev/null 2>&1 && echo "/written/$n" >>acknowledged
            sleep 0.5
        done
    ) &
}

share_client_settings() {
    export -p | grep ' ETCDCTL_' >client.env.new
    mv client.env.new client.env
}

has_acknowledged_more_than() {
    [ "$(wc -l <acknowledged)" -gt "$1" ]
}

wait_for_write() {
    share_client_settings
    eventually has_acknowledged_more_than "$(wc -l <acknowledged)"
}

assert_no_write_lost() {
    wait_for_write
    sort acknowledged >expected
    eventually etcdctl get --prefix /written/ --keys-only >stored
    [ -z "$(sort stored | comm -13 - expected)" ]
}

# From now on, a write must succeed while a member is stopped. A procedure that loses the quorum in
# any step then runs into the time limit.
require_quorum() {
    # shellcheck disable=SC2317 # The pages call it.
    stop_member() {
        kill "$(cat "$1.pid")" && wait "$(cat "$1.pid")"
        eventually etcdctl put "/without/$1" value
        share_client_settings
    }
}
