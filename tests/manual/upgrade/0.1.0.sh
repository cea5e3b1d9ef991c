#!/bin/bash
# This release has no backup.
as_released example_cluster
write_released_data
upgrade_under_load
