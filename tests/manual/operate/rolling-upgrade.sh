#!/bin/bash
# The test has only one binary. `make upgrade-test` follows this page from the previous release.

assert_upgraded() {
    # shellcheck disable=SC2016 # a variable of jq
    json_matches '.binary.version as $new | [.members[].version] == [$new, $new, $new]' orrery upgrade check
    assert_cluster_intact
}
