# Two PostgreSQL servers under Patroni, on three members that begin as etcd. The members are then
# adopted in place (on etcd: restarted), their leader is killed, and the primary database is killed.
# shellcheck shell=bash disable=SC2034,SC2154
needs=(python3 curl setpriv) strict=1
endpoints=127.0.0.1:2379,127.0.0.2:2379,127.0.0.3:2379
members=()

fetch() {
    [ "$(id -u)" = 0 ] || { echo 'SKIPPED patroni: it needs root, to run PostgreSQL as nobody'; exit; }
    pip_install 'patroni[etcd3]==4.1.5' psycopg2-binary==2.9.13
    # Debian's server is unpacked, not installed: installing it would start it.
    if ! compgen -G '/usr/lib/postgresql/*/bin/postgres' >/dev/null && [ ! -d debian ]; then
        command -v apt-get >/dev/null || { echo 'SKIPPED patroni: PostgreSQL is not installed'; exit; }
        mkdir -p packages/partial
        apt-get update -qq
        apt-get install -qq --download-only --no-install-recommends -o Dir::Cache::Archives="$PWD/packages" postgresql
        for package in packages/*.deb; do dpkg-deb --extract "$package" debian.new; done
        mv debian.new debian
    fi
}

# member NUMBER BINARY [FLAG...]
member() {
    spawn_member "$1" 3 "${@:2}"
    members[$1]=$!
}

healthy() {
    etcdctl --endpoints $endpoints endpoint health
}

# Prints the number of the member that leads.
leader() {
    etcdctl --endpoints $endpoints endpoint status -w fields 2>/dev/null | awk '
        $1 == "\"MemberID\"" { id = $3 }
        $1 == "\"Leader\"" { leads = $3 "" == id "" }
        $1 == "\"Endpoint\"" && leads { split($3, parts, /[.:]/); print parts[4]; found = 1; exit }
        END { exit !found }'
}

# Starts Patroni number N, in a PID namespace that ends its PostgreSQL with it.
database() {
    cat >"pg$1.yml" <<END
scope: test
name: pg$1
restapi: {listen: "127.0.0.$1:8008", connect_address: "127.0.0.$1:8008"}
etcd3: {hosts: "$endpoints"}
bootstrap:
  dcs: {ttl: 60, loop_wait: 2, retry_timeout: 28}
  initdb: [no-sync, {encoding: UTF8}, {locale: C}]
postgresql:
  listen: 127.0.0.$1:5432
  connect_address: 127.0.0.$1:5432
  data_dir: $PWD/databases/pg$1
  bin_dir: $postgres
  pgpass: $PWD/databases/pgpass$1
  authentication: {superuser: {username: postgres}, replication: {username: replicator}}
  pg_hba: [host all all 127.0.0.0/8 trust, host replication all 127.0.0.0/8 trust]
  parameters: {unix_socket_directories: "", fsync: "off"}
END
    # The capability lets it read a Python that is installed in root's home directory.
    unshare --pid --fork --kill-child --mount-proc bash -c '"$@" & wait' - \
        setpriv --reuid=nobody --regid=nogroup --clear-groups \
        --inh-caps=+dac_read_search --ambient-caps=+dac_read_search \
        "$cache/venv/bin/patroni" "pg$1.yml" >"pg$1.log" 2>&1 &
    databases[$1]=$!
}

# sql NUMBER STATEMENT
sql() {
    "$postgres/psql" -h "127.0.0.$1" -U postgres -qtAX -v ON_ERROR_STOP=1 -c "$2"
}

has_rows() {
    [ "$(sql "$1" 'select count(*) from steps')" = "$2" ]
}

# Whether both Patronis follow a change of their configuration in the store, and pg1 has been the
# primary all along: its timeline is the first, and a row reaches the replica.
primary_stays() {
    rows=$((rows + 1))
    local setting=$((5000 + rows))
    retry 90 curl -fsS -m 40 -X PATCH -d "{\"postgresql\":{\"parameters\":{\"work_mem\":$setting}}}" \
        http://127.0.0.1:8008/config || return
    retry 90 has_setting 1 $setting && retry 90 has_setting 2 $setting || return
    sql 1 "insert into steps values ($rows)" && retry 90 has_rows 2 $rows \
        && ! grep -i 'demot' pg1.log
}

has_setting() {
    [ "$(sql "$1" "select setting from pg_settings where name = 'work_mem'")" = "$2" ]
}

# Records a step. The later ones are not run if it fails.
step() {
    if "${@:2}"; then printf 'pass\t%s\n' "$1"; else printf 'fail\t%s\n' "$1" >>"$results"; exit; fi
    printf 'pass\t%s\n' "$1" >>"$results"
}

bootstrap() {
    for number in 1 2 3; do member $number "$PEERS/etcd"; done
    retry 120 healthy || return
    # Raises the term, which Patroni remembers: it refuses members that answer with a lower one.
    local id
    for _ in 1 2; do
        for id in $(etcdctl --endpoints $endpoints member list | cut -d, -f1); do
            retry 60 etcdctl --endpoints $endpoints move-leader "$id" || return
        done
    done
    database 1
    retry 300 curl -fs -m 10 http://127.0.0.1:8008/primary && sql 1 'create table steps (n int)' || return
    database 2
    retry 300 has_rows 2 0 && primary_stays
}

adopt() {
    local flags=()
    [ "$server" = etcd ] || flags=(--adopt-etcd-data)
    for number in 1 2 3; do
        kill "${members[number]}"
        wait "${members[number]}"
        member $number etcd "${flags[@]}"
    done
    retry 120 healthy && primary_stays
}

lose_leader() {
    local number
    number=$(retry 60 leader) && kill -KILL "${members[number]}" && primary_stays
}

fail_over() {
    kill -KILL "${databases[1]}"
    retry 180 curl -fs -m 10 http://127.0.0.2:8008/primary \
        && retry 60 sql 2 'insert into steps values (0)' && has_rows 2 $((rows + 1))
}

run() {
    postgres=$(compgen -G '/usr/lib/postgresql/*/bin/postgres' || compgen -G "$cache/debian/usr/lib/postgresql/*/bin/postgres")
    postgres=$(dirname "$(tail -1 <<<"$postgres")")
    LD_LIBRARY_PATH=$cache/debian/usr/lib/$(uname -m)-linux-gnu
    export LD_LIBRARY_PATH PGCONNECT_TIMEOUT=10
    rows=0 databases=()
    mount -t tmpfs tmpfs /dev/shm
    chmod 755 .
    install -d -o nobody databases
    step 'a primary and a replica start on etcd' bootstrap
    step 'the primary stays across the adoption' adopt
    step "the primary stays across the loss of the store's leader" lose_leader
    step 'the replica is promoted when the primary is killed, and has every row' fail_over
}
