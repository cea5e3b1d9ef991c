#!/bin/bash
# A member that was down while the quota was raised gets a write before it has caught up.
advised_cluster
orrery capacity set --quota 4MiB
until status_matches 'any(.findings[]; .code == "quota-nearly-full")'; do put_random "/scratch/$RANDOM" 350000; done
stop_member m3
found quota-nearly-full --force
follow 1

kill -STOP "$(cat m1.pid)" "$(cat m2.pid)"
start_member m3
eventually curl -fsS http://127.0.0.3:2379/version
printf '{"key": "YQ==", "value": "%s"}' "$(head -c 1000000 /dev/urandom | base64 -w0)" >put.json
curl -sS --max-time 30 http://127.0.0.3:2379/v3/kv/put -d @put.json &
sleep 1
kill -CONT "$(cat m1.pid)" "$(cat m2.pid)"
wait $!
fails grep 'raising alarm' m3.log
resolved quota-nearly-full alarm
