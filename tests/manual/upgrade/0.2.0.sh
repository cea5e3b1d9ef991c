#!/bin/bash
# With --members, mutual TLS, authentication and encryption.
export VARIANT=production BOOTSTRAP=members

status_says() {
    { orrery status || true; } | tr -s '\n ' ' ' | grep "$1"
}

# An operator who ignores the check gets the same advice from the members on both sides.
upgrade_after_refusal() {
    fails orrery upgrade check >refusal
    grep 'upgrade to 0.3.0 first' refusal
    stop_member m1
    start_member m1
    eventually grep -q 'run 0.3.0 on all members first' m1.log
    eventually grep -q 'run 0.3.0 on all members first' m2.log m3.log
    eventually status_says 'run 0.3.0 on all members first'
    upgrade_stopped
}

upgrade_with_backup upgrade_after_refusal
