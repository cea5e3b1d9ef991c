#!/bin/bash
# With --members, mutual TLS, authentication and encryption.
export VARIANT=production BOOTSTRAP=members

# An operator who ignores the check gets the same advice from the members on both sides.
upgrade_after_refusal() {
    fails orrery upgrade check >refusal
    grep 'upgrade to 0.3.0 first' refusal
    stop_member m1
    start_member m1
    eventually grep -q 'first upgrade the older members to 0.3.0' m1.log
    eventually grep -q 'first upgrade the older members to 0.3.0' m2.log m3.log
    upgrade_stopped
}

upgrade_with_backup upgrade_after_refusal
