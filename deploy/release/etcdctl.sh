#!/bin/bash
# Builds a static etcdctl without symbols, from the version that tests/go.mod pins.
#
#   etcdctl.sh FILE
set -euo pipefail

file=$(realpath -m "$1")
cd "$(dirname "$0")/../../tests"
# Without inlining it is smaller, which keeps the image under 80 MB.
CGO_ENABLED=0 go build -trimpath -buildvcs=false -gcflags=all=-l -ldflags='-s -w' -o "$file" go.etcd.io/etcd/etcdctl/v3
