#!/bin/bash
# Assertions for docs/operate/encryption.md.

assert_encrypted() {
    json_matches '.members | length == 3 and all(.state == "encrypted")' orrery encryption status
    fails grep -rqaF greeting m[123].orrery
    assert_cluster_intact
}

assert_decrypted() {
    json_matches '.members | length == 3 and all(.state == "off")' orrery encryption status
    grep -rqaF greeting m[123].orrery
    assert_cluster_intact
}
