#!/bin/bash
# Upgrades a cluster of a released build, as the manual says: `make upgrade-test`. A scenario in upgrade/ is named after its release.

# shellcheck source=tests/manual/formats.bash
. "${here:?}/formats.bash"

# as_released COMMAND...: runs a command or function with the scenario's release as `orrery`.
as_released() {
    PATH=$EARLIER_BIN/$(basename "${script:?}" .sh):$PATH "$@"
}

# Prints every key, with its revisions and lease. The argument is a revision; by default, the current one.
all_keys() {
    etcdctl get --prefix / --rev "${1:-0}" -w json | jq .kvs
}

# Writes to the released cluster, and sets `revision` and released.json to its state.
write_released_data() {
    write_keys /released
    revision=$(current_revision)
    all_keys >released.json
    grep -c '"lease"' released.json
}

# The upgrade from a release before the previous one, whose members cannot run beside the new ones.
upgrade_stopped() {
    for m in m1 m2 m3; do stop_member $m; done
    for m in m1 m2 m3; do start_member $m; done
    wait_healthy
    eventually orrery upgrade check
    all_keys "$revision" | diff released.json -
    eventually etcdctl put /upgraded yes
    eventually hashes_agree --rev "$(current_revision)"
}

# Follows the changelog's way back on each member in turn. The release first refuses the directory, and leaves it unchanged.
downgrade_under_load() {
    local before
    for m in m1 m2 m3; do
        stop_member $m
        before=$(find $m.orrery -printf '%p %s %T@\n')
        as_released start_member $m
        eventually fails kill -0 "$(<$m.pid)"
        diff <(echo "$before") <(find $m.orrery -printf '%p %s %T@\n')
        DATA_DIR=$m.orrery run_section ../CHANGELOG 'Return to 0.3.0'
        as_released start_member $m
        wait_healthy
    done
    assert_no_write_lost
}

# assert_restores DIRECTORY POINT STATE [FLAG...]: one member that is restored from this backup has the keys in the file STATE.
assert_restores() {
    orrery backup restore --backup "file://$PWD/$1" --backup-key-file backup.key --to "$2" --data-dir restored.orrery "${@:4}"
    assert_restored "$3"
}

# assert_restored STATE [REVISION]: starts a member in restored.orrery, compares its keys with this file, and deletes it.
assert_restored() {
    orrery --data-dir restored.orrery --listen-client-urls http://127.0.0.9:2379 --advertise-client-urls http://127.0.0.9:2379 \
        --listen-peer-urls http://127.0.0.9:2380 &>>restored.log &
    local server=$!
    (
        unset ETCDCTL_CACERT ETCDCTL_CERT ETCDCTL_KEY
        export ETCDCTL_ENDPOINTS=127.0.0.9:2379
        eventually etcdctl get any
        all_keys "${2:-}" | diff "$1" -
    )
    kill "$server"
    wait "$server"
    rm -r restored.orrery
}

# upgrade_with_backup [UPGRADE]: the upgrade of a cluster with a backup.
# The new build restores both what the release left, and what it has added to that.
upgrade_with_backup() {
    as_released cluster_with_backup
    write_released_data
    as_released wait_for_backup
    # The members are paused, since they might rename a file during the copy.
    xargs kill -STOP < <(cat m?.pid)
    cp -a backup released-backup
    xargs kill -CONT < <(cat m?.pid)
    wait_healthy
    "${@:-upgrade_stopped}"

    local upgraded
    upgraded=$(current_revision)
    all_keys "$upgraded" >upgraded.json
    wait_for_backup
    orrery backup verify --backup "file://$PWD/backup" --backup-key-file backup.key
    assert_restores released-backup "$revision" released.json
    assert_restores backup "$revision" released.json --encrypt-with=none
    assert_restores backup "$upgraded" upgraded.json --encrypt-with=none
}
