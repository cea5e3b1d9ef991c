#!/bin/bash
# Runs rustc, with COVERAGE_FLAGS for the crates that have fuzzed decoders. See `run`.
flags=()
case ${CARGO_CRATE_NAME:-} in
fuzz | orrery_api | orrery_backup | orrery_base | orrery_etcd_format | orrery_node | orrery_raft | orrery_raft_log)
    read -ra flags <<<"$COVERAGE_FLAGS"
    ;;
esac
exec "$@" "${flags[@]}"
