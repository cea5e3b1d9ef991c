#!/bin/bash
# Lets checkouts share one target directory: `share-build.sh TARGET_DIR`, in a checkout, before cargo.
#
# Cargo goes by times. It would take what another checkout built for this one's if its files are older than the
# build, and builds all anew for a fresh clone, whose files are new. So what is here as it was in the checkout that
# was built last gets its time from there, and the rest counts as new.
set -euo pipefail

stamp=$1/checkout
last=$(cat "$stamp" 2>/dev/null || true)
[ "$last" != "$PWD" ] || exit 0
# A build of this checkout's own would take a file for old that is new to it.
[ ! -e target ] || last=

git ls-files -z --cached --others --exclude-standard | while IFS= read -r -d '' file; do
    # The path of a checkout may be compiled in.
    if [ -f "$last/$file" ] && cmp -s "$last/$file" "$file" && ! grep -q 'env!("CARGO_MANIFEST_DIR")' "$file"; then
        touch -r "$last/$file" "$file"
    elif [ -e "$file" ]; then
        touch "$file"
    fi
done
# For the build script, which asks for a whole directory.
if [ -d "$last/proto" ] && diff -rq "$last/proto" proto >/dev/null; then
    find proto -type d -exec touch -r "$last/{}" {} \;
fi
# The script lies outside of its crate, so cargo has noted it by the path of the other checkout, and would look there.
cmp -s "$last/proto/build.rs" proto/build.rs || rm -f "$1"/*/.fingerprint/orrery-base-*/dep-build-script-*
mkdir -p "$1"
# In older fuzzing caches, this is a symbolic link.
rm -f "$stamp"
echo "$PWD" >"$stamp"
