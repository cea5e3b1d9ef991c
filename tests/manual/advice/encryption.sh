#!/bin/bash
# Encryption that is missing or incomplete, and master keys that cannot be read.
advised_cluster set_all ETCD_AUTO_COMPACTION_RETENTION=10s
orrery members set m1,m2
orrery members set m1,m2,m3
eventually has_voters 3
wait_healthy
openssl rand -hex 32 >master.key
restart_with --encryption-key-file=master.key m1 m2

found not-encrypted
restart_with "$(quoted 1 FILE=master.key)" m3
resolved not-encrypted

found plaintext-left 'Move that directory'
mv "$(jq -r '.findings[] | select(.code == "plaintext-left").message | capture(", in (?<dir>.*)\\.$").dir' status.json)" elsewhere
resolved plaintext-left

mv master.key saved.key
found master-key-unavailable 'Restore the key'
mv saved.key master.key
resolved master-key-unavailable

# Reads of the key file hang at m3.
printf '%s\n' "LD_PRELOAD=$FAULTS_LIBRARY" FAULT_PATH=master.key FAULT_LINK=fault FAULT_MARK=mark >>m3.env
restart_with '' m3
ln -s Hung fault
found dependency-stalled 'Restore access to the master key'
rm fault
resolved dependency-stalled

# A rotation takes long at m3, because its table files are slow.
echo FAULT_PATH=.sst >>m3.env
restart_with '' m3
ln -s Slow fault
orrery encryption rotate &
found encryption-changing
rm fault
follow 1
resolved encryption-changing
