#!/bin/bash
# Tests that steps.sh and go-test.sh report failures, and the skips of each language.
set -euo pipefail
here=$(dirname "$(realpath "$0")")
work=$(mktemp -d -t orrery-steps-XXXXXX)
trap 'rm -rf "$work"' EXIT
cd "$work"

# check CI STATUS TEXT COMMAND...: a run of this one step ends with the status, and prints the text.
check() {
    local status=0
    CI=$1 bash -o pipefail -c '. "$0"; step one "$@" & wait; finish run' "$here/steps.sh" "${@:4}" >output 2>&1 || status=$?
    [ "$status" = "$2" ] && grep -qF -- "$3" output && return
    echo "${*:4}: expected status $2 and '$3', but got $status and:"
    sed 's/^/> /' output
    exit 1
}

check true 0 '0 parts skipped; failed: nothing' true
check '' 1 'failed: one' false
check '' 0 '  - disks: no root' echo 'SKIPPED disks: no root'
check true 1 '1 parts skipped; failed: unexpected-skips' echo 'SKIPPED: no root'
check true 0 '1 parts skipped; failed: nothing' echo 'SKIPPED advisories: cannot fetch them'
check true 1 'failed: unexpected-skips' printf 'SKIPPED disks: \377\n'
# shellcheck disable=SC2016 # The step expands it.
check true 1 '  - power_loss: no disk' sh -c 'echo "SKIPPED power_loss: no disk" >>"$ORRERY_SKIP_LOG"'

# check_recorded EXPECTED COMMIT COMMAND...: whether a later run on that commit may leave out this step.
check_recorded() {
    local recorded=no
    rm -rf passed
    bash -o pipefail -c '. "$0"; step one "${@:2}"; record_pass passed "$1" one; has_passed passed "$1" one' \
        "$here/steps.sh" "${@:2}" >/dev/null && recorded=yes
    [ "$recorded" = "$1" ] || { echo "${*:2}: recorded: $recorded"; exit 1; }
}

check_recorded yes abc true
check_recorded no '' true
check_recorded no abc false
check_recorded no abc echo 'SKIPPED disks: no root'
# shellcheck disable=SC2016 # The step expands it.
check_recorded no abc sh -c 'echo "SKIPPED power_loss: no disk" >>"$ORRERY_SKIP_LOG"'

echo 'module example.invalid/steps' >go.mod
cat >steps_test.go <<'GO'
package steps

import ("testing"; "time")

func TestSkips(t *testing.T) { t.Run("inner", func(t *testing.T) { t.Skip("no etcd") }) }
func TestPartly(t *testing.T) { t.Log("SKIPPED a part: no etcd") }
func TestFails(t *testing.T) { t.Error("wrong revision") }
func TestHangs(t *testing.T) { time.Sleep(time.Hour) }
GO
check true 1 '  - TestSkips/inner: no etcd' "$here/go-test.sh" -run Skips
check '' 0 '1 parts skipped' "$here/go-test.sh" -v -run Skips
check true 1 '  - a part: no etcd' "$here/go-test.sh" -run Partly
check '' 1 'wrong revision' "$here/go-test.sh" -run Fails
check '' 1 'test timed out' "$here/go-test.sh" -timeout 100ms -run Hangs
echo 'func broken() { missing() }' >>steps_test.go
check '' 1 'undefined: missing' "$here/go-test.sh"
