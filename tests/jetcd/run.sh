#!/bin/bash
# Runs jetcd against three members with certificates, without and with users: run.sh ORRERY [ETCD]
# With ETCD, the members are that binary.
set -euo pipefail
orrery=$(realpath "$1")
server=(${2:+--server "$(realpath "$2")"})
cd "$(dirname "$0")"
mvn -q -B compile dependency:build-classpath -Dmdep.outputFile=target/classpath

cluster=$(mktemp -d -t orrery-jetcd-XXXXXX)
trap '"$orrery" down --output "$cluster" >/dev/null; rm -rf "$cluster"' EXIT
"$orrery" up --output "$cluster" --port 0 --regions eastus "${server[@]}" >/dev/null
endpoints=$(jq -r '[.regions[0].endpoints[].url] | join(",")' "$cluster/endpoints.json")
java -cp "target/classes:$(cat target/classpath)" Tried "$endpoints" "$cluster"
