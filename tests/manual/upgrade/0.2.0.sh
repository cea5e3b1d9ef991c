#!/bin/bash
# With --members, mutual TLS, authentication and encryption.
export VARIANT=production BOOTSTRAP=members
upgrade_with_backup

downgrade_under_load
eventually has_upgraded 0

# Once a newer format is in use, a snapshot is the way back.
upgrade_under_load
eventually orrery capacity set --retention 1h
eventually orrery read-mode set leader-lease
json_matches '.downgrade | contains("restore a snapshot")' orrery upgrade check
last=$(current_revision)
all_keys "$last" >last.json
ETCDCTL_ENDPOINTS=127.0.0.1:2379 etcdctl snapshot save last.db
as_released orrery snapshot restore last.db --data-dir restored.orrery
as_released assert_restored last.json "$last"
