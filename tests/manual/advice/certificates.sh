#!/bin/bash
# Certificates that expire, or are only half renewed.
advised_cluster use_tls
require_quorum

# reissue NAME CA END: gives a certificate a long lifetime that ends at this relative date.
reissue() {
    : >index
    printf '%s\n' '[own]' database=index rand_serial=yes serial=serial copy_extensions=copy policy=policy \
        '[policy]' commonName=supplied >ca.conf
    openssl x509 -x509toreq -copy_extensions copy -in "certs/$1.crt" -signkey "certs/$1.key" -out request
    openssl ca -batch -notext -config ca.conf -name own -md sha256 -outdir . -cert "certs/$2.crt" -keyfile "certs/$2.key" \
        -startdate 20200101000000Z -enddate "$(date -ud "$3" +%Y%m%d%H%M%SZ)" -in request -out short.crt
    mv short.crt "certs/$1.crt"
}

reissue server ca '2 days'
found certificate-expiring
cp -r certs renewed
follow 1 DIR=renewed
cp renewed/server.crt certs
found certificate-unloadable 'together with its key'
jq -e '.members[0] | .certificateSecondsLeft < 200000 and (.certificates[0] | .fileNotAfter > .loadedNotAfter)' status.json
cp renewed/server.key certs
resolved certificate-expiring certificate-unloadable

reissue server ca yesterday
found certificate-expired
follow 1 DIR=certs
resolved certificate-expired

# A peer certificate that nobody trusts matters only for new connections.
orrery certs --out other --host 127.0.0.1
cp certs/peer.{crt,key} .
cp other/peer.{crt,key} certs
found reconnect-fails 'Undo or complete'
(found no-backup 'Wait until all members could restart')
cp peer.{crt,key} certs
resolved reconnect-fails

# An unused CA must not hide the expiry of the one in use.
reissue peer-ca peer-ca '2 days'
cat other/peer-ca.crt >>certs/peer-ca.crt
found certificate-expiring replace-a-ca
follow_page
resolved certificate-expiring

export ETCDCTL_CACERT=certs/peer-ca.crt
found tls-failed 'the CAs'
export ETCDCTL_CACERT=certs/ca.crt
resolved tls-failed

restart_with --peer-trusted-ca-file=certs/ca.crt m1 m2 m3
found shared-ca
restart_with "$(quoted 1 NAMES=peer)" m1 m2 m3
resolved shared-ca
