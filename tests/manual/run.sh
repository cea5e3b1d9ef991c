#!/bin/bash
# Runs the commands in the manual's how-to pages, exactly as printed.
#
#   run.sh ORRERY PEERS [PAGE...]   PEERS is a directory with etcd, etcdctl and etcdutl
#                                   PAGE is, for example, operate/backup; default: all how-to pages
#                                   or KIND/NAME, a scenario in this directory; see advice.bash, formats.bash and upgrade.bash
#
# The `sh` blocks of a page run in order in one shell, in an empty directory and in new network and
# PID namespaces. The first failing command fails the page. HTML comments control the test:
#
#   <!-- test: FUNCTION -->    calls FUNCTION from PAGE.sh or functions.bash in this directory, to
#                              set up a cluster, inject a fault or assert an outcome
#   <!-- not run: REASON -->   excludes the `sh` block that follows
#   <!-- only: FLAG -->        excludes it unless the members have FLAG: members or initial-cluster
#
# VARIANT=production gives the example cluster --members, mutual TLS, authentication and encryption,
# and replaces http:// with https:// in the commands. The default is VARIANT=example.
# JOBS is the number of pages that run at once. The directory of a failed page is kept.
set -euo pipefail
here=$(dirname "$(realpath "$0")")
docs=$(realpath "$here/../../docs")
# Time limit for one page, which also bounds every wait loop in it.
seconds_max=${SECONDS_MAX:-600}
VARIANT=${VARIANT:-example}
if [ "$VARIANT" = production ]; then BOOTSTRAP=members; else BOOTSTRAP=initial-cluster; fi

# New namespaces give the page its fixed ports, and terminate all its processes when it exits.
isolated() {
    local as_root=()
    [ "$(id -u)" = 0 ] || as_root=(--map-root-user)
    timeout --foreground --signal=KILL "$seconds_max" \
        unshare "${as_root[@]}" --net --mount --pid --fork --kill-child --mount-proc "$@"
}

# extract PAGE [AWK_OPTION...]
extract() {
    awk -v variant="$VARIANT" -v bootstrap="$BOOTSTRAP" "${@:2}" -f "$here/extract.awk" "$docs/$1.md"
}

# run_page ORRERY PEERS PAGE
run_page() {
    local work status=0
    work=$(mktemp -d -t orrery-manual-XXXXXX)
    mkdir "$work/bin"
    ln -s "$1" "$work/bin/orrery"
    ln -s "$2"/{etcd,etcdctl,etcdutl} "$work/bin"
    # An empty environment keeps the caller's ETCD_* and proxy variables out of the test.
    (cd "$work" && isolated env -i PATH="$work/bin:$PATH" HOME="$work" TMPDIR="$work" \
        VARIANT="$VARIANT" RECORD="${RECORD:-}" EARLIER_BIN="${EARLIER_BIN:-}" FAULTS_LIBRARY="${FAULTS_LIBRARY:-}" \
        "$here/run.sh" --inside "$3") </dev/null >"$work/output" 2>&1 || status=$?
    if [ $status = 0 ]; then
        grep '^SKIPPED ' "$work/output" || true
        echo "ok      $3 ($SECONDS s)"
        rm -rf "$work"
    else
        [ $SECONDS -lt "$seconds_max" ] || echo "timed out after $seconds_max s" >>"$work/output"
        printf 'FAILED  %s: see %s\n%s\n' "$3" "$work" "$(tail -n 15 "$work/output")" >&2
        return 1
    fi
}

case ${1:-} in
--inside)
    ip link set lo up
    # shellcheck source=tests/manual/functions.bash
    . "$here/functions.bash"
    if [[ $2 == @(advice|formats|upgrade)/* ]]; then
        # shellcheck source=/dev/null
        . "$here/${2%/*}.bash"
        script=$(basename "$2").sh
        cp "$here/$2.sh" "$script"
    else
        # shellcheck source=/dev/null
        [ ! -f "$here/$2.sh" ] || . "$here/$2.sh"
        # The script has the page's name and line numbers, so the trace points into the page.
        script=$(basename "$2").md
        extract "$2" >"$script"
    fi
    PS4='+ ${BASH_SOURCE##*/}:$LINENO: '
    shopt -s inherit_errexit
    set -x
    # shellcheck source=/dev/null
    . "./$script"
    exit
    ;;
--one)
    run_page "${@:2}"
    exit
    ;;
esac

[ $# -ge 2 ] || { echo "usage: $0 ORRERY PEERS [PAGE...]" >&2; exit 2; }
orrery=$(realpath -e "$1") peers=$(realpath -e "$2")
shift 2
[ $# != 0 ] || set -- "$docs"/{get-started,operate,recover}/*.md

pages=() total_run=0 total_excluded=0
for page; do
    [[ $page != @(advice|formats|upgrade)/* ]] || { pages+=("$page"); continue; }
    page=${page##*docs/}
    page=${page%.md}
    counts=$(extract "$page" -v count=1)
    read -r run excluded <<<"$counts"
    total_run=$((total_run + run)) total_excluded=$((total_excluded + excluded))
    [ "$run" = 0 ] || pages+=("$page")
done

for program in unshare ip curl jq openssl "$peers"/{etcd,etcdctl,etcdutl}; do
    command -v "$program" >/dev/null || { echo "SKIPPED manual: $program is not installed"; exit; }
done
isolated true || { echo 'SKIPPED manual: network namespaces cannot be created'; exit; }

echo "manual: $total_run blocks to run in ${#pages[@]} pages, $total_excluded marked as not run"
printf '%s\n' "${pages[@]}" \
    | xargs -r -n 1 -P "${JOBS:-3}" "$here/run.sh" --one "$orrery" "$peers" || exit 1
