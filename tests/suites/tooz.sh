# OpenStack's tooz: groups, locks and leader election through the JSON gateway.
# shellcheck shell=bash disable=SC2034,SC2154
needs=(python3)

fetch() {
    pip_install 'tooz[etcd3gw,ipc,memcached,redis]==9.1.0' etcd3gw==2.7.0 pytest testtools fixtures ddt
}

run() {
    start_member http://127.0.0.1:2379
    TOOZ_TEST_ETCD3GW=1 TOOZ_TEST_URL=etcd3+http://127.0.0.1:2379 \
        "$cache/venv/bin/pytest" -q --junit-xml=report.xml \
        --pyargs tooz.tests.{test_coordination,test_partitioner,drivers.test_etcd3gw} || true
    record_junit report.xml
}
