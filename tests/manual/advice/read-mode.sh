#!/bin/bash
# One member's error bound is too large for commit wait.
advised_cluster set_all ETCD_CLOCK_ERROR_BOUND=1ms
orrery read-mode set commit-wait
restart_with --clock-error-bound=1s m3
found read-mode-fallback
eventually status_matches 'any(.findings[]; .message | test("^m3 .* exceeds 50 ms"))'
follow 1
resolved read-mode-fallback
