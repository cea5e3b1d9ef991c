#!/bin/bash

# The timeout covers the whole calibration, which writes 5,000 keys however slow the machine is.
export ETCDCTL_COMMAND_TIMEOUT=10m

# Each put costs more than one second of the tenant's budget.
put_is_throttled() {
    local puts=()
    for _ in 1 2 3; do
        openssl rand -hex 300000 | etcdctl put /shop/large &
        puts+=($!)
    done
    wait "${puts[@]}"
    json_matches '[.tenants[] | select(.name == "EtcdDB/shop").minutes[].throttled] | add > 0' \
        orrery rate-limit show
}

assert_throttled() {
    eventually put_is_throttled
}

assert_configuration() {
    json_matches '.budgets | .observe == false and .containers[0].throughput == 4000
        and .limits[0].keys == 100000' orrery rate-limit show
}
