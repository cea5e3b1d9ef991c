#!/bin/bash

assert_five_members() {
    eventually json_matches '[.locations[].members[] | select(.isLearner | not)] | length == 5' \
        orrery region list
}

assert_removed() {
    test ! -e _output/data
}
