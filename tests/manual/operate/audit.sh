#!/bin/bash

has_deletion() {
    grep -F '"deleted":["/app/config"]' m1.audit/changes-*.jsonl
}

wait_for_lines() {
    orrery blame /app/config | grep 'deleted .* anonymous  *127\.'
    eventually has_deletion
}
