#!/bin/bash
# From fcf7ea10: commands 8, the audit log, log 2, the encrypted store and keys 1.
create() {
    one_member
    openssl rand -hex 32 >master.key
    set_all ETCD_ENCRYPTION_KEY_FILE=master.key ETCD_AUDIT_LOG_DIR=m1.audit
    start_members
    eventually orrery audit enable
    write_to_store_and_log
    eventually grep -rq /log/leased m1.audit
}
show() { orrery blame --prefix /; }

open_fixture encrypted-audit 8
grep encrypted m1.orrery/member/state/CURRENT
assert_write_survives_restart
eventually grep -rq /new m1.audit
orrery audit verify m1.audit
