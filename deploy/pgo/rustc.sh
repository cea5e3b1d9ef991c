#!/bin/bash
# A RUSTC_WRAPPER that keeps symbol names stable, because a profile finds functions by name.
#
# Cargo derives each crate's `-C metadata`, and so its symbols, from its exact version, features,
# settings and dependencies. Any change of Cargo.lock would then invalidate most of the profile.
# The value only has to distinguish the crates of one program, which has at most one of each set of
# compatible versions.
set -euo pipefail

package=${CARGO_PKG_NAME:-} version=${CARGO_PKG_VERSION:-}
case $package:$version in
orrery:* | orrery-*) series= ;;
*:0.0.*) series=$version ;;
*:0.*) series=0.$CARGO_PKG_VERSION_MINOR ;;
*) series=${version%%.*} ;;
esac
exec "${@/#metadata=*/metadata=$package-$series}"
