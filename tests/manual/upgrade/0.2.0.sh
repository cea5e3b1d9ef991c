#!/bin/bash
# With --members, mutual TLS, authentication and encryption.
export VARIANT=production BOOTSTRAP=members
upgrade_with_backup
