#!/bin/bash
# Prints a CycloneDX SBOM: the binary's crates, the C and C++ libraries that those compile in, and the
# image's Debian files and Go modules.
#
#   sbom.sh ORRERY ETCDCTL
set -euo pipefail
shopt -s inherit_errexit
cd "$(dirname "$0")/../.."
# shellcheck source=target.bash
. deploy/release/target.bash

crates=$(cargo tree --locked --package orrery --target "$cpu-unknown-linux-gnu" --edges normal,no-proc-macro \
    --prefix none --format '{p}|{l}' | sed -E 's/ \([^|]*\)//; s/ \(\*\)$//; s/ v/|/' | LC_ALL=C sort -u)
metadata=$(cargo metadata --format-version 1 --locked --filter-platform "$(rustc --print host-tuple)")

# bundled CRATE: prints the library's version, which most -sys crates have as build metadata.
bundled() {
    grep -oP "^$1\|[^|+]*\+(lz4-)?\K[0-9.]*[0-9]" <<<"$crates" || { echo "no version of $1 among the dependencies" >&2; return 1; }
}

aws_lc=$(jq -r '.packages[] | select(.name == "aws-lc-sys").manifest_path | sub("/Cargo.toml$"; "")' <<<"$metadata")
aws_lc=$(grep -oP 'define AWSLC_VERSION_NUMBER_STRING "\K[^"]+' "$aws_lc/aws-lc/include/openssl/base.h")
rocksdb=$(bundled librocksdb-sys)
jemalloc=$(bundled tikv-jemalloc-sys)
lz4=$(bundled lz4-sys)
rust=$(rustc --version | cut -d' ' -f2)

# Each line has a package URL without the version, the version, a licence and a CPE's vendor and product.
{
    grep -v '^orrery' <<<"$crates" | sed 's|^|pkg:cargo/|'
    echo "pkg:github/facebook/rocksdb|$rocksdb|Apache-2.0 OR GPL-2.0-only|facebook:rocksdb"
    echo "pkg:github/aws/aws-lc|$aws_lc|ISC AND (Apache-2.0 OR ISC) AND OpenSSL|amazon:aws-lc"
    echo "pkg:github/jemalloc/jemalloc|$jemalloc|BSD-2-Clause|jemalloc:jemalloc"
    echo "pkg:github/lz4/lz4|$lz4|BSD-2-Clause|lz4_project:lz4"
    echo "pkg:github/rust-lang/rust|$rust|MIT OR Apache-2.0|rust-lang:rust"
    # shellcheck disable=SC2016
    format=(--show --showformat='pkg:deb/debian/${Package}|${Version}\n')
    dpkg-query "${format[@]}" ca-certificates
    if [ -n "${SYSROOT:-}" ]; then
        for package in "$SYSROOT"/*.deb; do dpkg-deb "${format[@]}" "$package"; done
    else
        dpkg-query "${format[@]}" {libc6,libgcc-s1,libstdc++6}:"$arch"
    fi
    go version -m "$2" | awk 'NR == 1 { print "pkg:golang/stdlib|" substr($2, 3) }
        $1 == "mod" || $1 == "dep" { print "pkg:golang/" $2 "|" $3 }'
} | jq -Rn --argjson orrery "$(run_target "$1" version -w json)" --argjson time "${SOURCE_DATE_EPOCH:-0}" '{
    bomFormat: "CycloneDX", specVersion: "1.5", version: 1,
    metadata: {timestamp: ($time | todate), component: {type: "application", name: "orrery",
        version: $orrery.version, licenses: [{expression: "Apache-2.0"}],
        properties: [{name: "commit", value: ($orrery.commit // "")}]}},
    components: [inputs | split("|") as [$url, $version, $licence, $cpe] | "\($url)@\($version | @uri)" as $purl
        | {type: "library", "bom-ref": $purl, purl: $purl, version: $version,
            name: ($url | sub("^pkg:(cargo|golang|(deb|github)/[^/]*)/"; ""))}
        + if ($licence // "") == "" then {} else {licenses: [{expression: ($licence | gsub(" ?/ ?"; " OR "))}]} end
        + if $cpe then {cpe: "cpe:2.3:a:\($cpe):\($version):*:*:*:*:*:*:*"} else {} end]}'
