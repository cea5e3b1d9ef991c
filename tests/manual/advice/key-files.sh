#!/bin/bash
# Keys that members read only when they start.
openssl rand -hex 32 >jwt.key
advised_cluster set_all ETCD_AUTH_TOKEN=jwt,sign-method=HS256,priv-key=jwt.key
require_quorum

mv jwt.key saved.key
found key-file-changed 'Put the earlier file back'
grep 'm1, m2, m3: --auth-token jwt.key cannot be read' status.json
mv saved.key jwt.key
resolved key-file-changed

openssl rand -hex 32 >join.token
found key-file-changed 'restart them one at a time'
restart_with '' m1 m2 m3
resolved key-file-changed

echo 'a passphrase with several words' >join.token
restart_with '' m1
found secret-weak 'openssl rand -hex 32'
openssl rand -hex 32 >join.token
restart_with '' m1 m2 m3
resolved secret-weak
