#!/bin/bash

assert_report() {
    test -s sla-report.html
    grep eastus _output/faults.jsonl
}
