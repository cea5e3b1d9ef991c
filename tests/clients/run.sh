#!/bin/bash
# Runs real clients, each with every form of endpoint that it documents, on etcd and on Orrery.
#
#   run.sh ORRERY PEERS [CLIENT...]     CLIENT is go, python, node or java; see tests/suites/run.sh
SUITES_DIR=$(dirname "$(realpath "$0")")
export SUITES_DIR
exec "$SUITES_DIR/../suites/run.sh" "$@"
