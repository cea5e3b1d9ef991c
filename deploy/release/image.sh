#!/bin/bash
# Writes the container image to standard output, without a container engine or a base image. It has the
# layout of etcd's image, and no shell. Its libraries and CA bundle come from this Debian system, or
# its libraries from SYSROOT.
#
#   image.sh ORRERY ETCDCTL NAME...
set -euo pipefail
shopt -s inherit_errexit
umask 022
here=$(dirname "$(realpath "$0")")
# shellcheck source=archive.bash
. "$here/archive.bash"
# shellcheck source=target.bash
. "$here/target.bash"

work=$(mktemp -d -t orrery-root-XXXXXX)
trap 'rm -rf "$work"' EXIT
root=$work/root

mkdir -p "$root/etc"
echo root:x:0:0::/root:/sbin/nologin >"$root/etc/passwd"
echo root:x:0: >"$root/etc/group"
"$here/image-layout.sh" "$root" "$1" | sed 's/^/./' >"$work/user-dirs"
install "$2" "$root/usr/local/bin/etcdctl"
libraries=$(libraries "$1")
for library in $libraries; do
    install -D "${SYSROOT:-}$library" "$root$library"
done
# Only Debian's CAs, not those that were added to this machine.
mkdir -p "$root/etc/ssl/certs"
LC_ALL=C find /usr/share/ca-certificates/mozilla -name '*.crt' -print0 | LC_ALL=C sort -z | xargs -0 awk 1 \
    >"$root/etc/ssl/certs/ca-certificates.crt"
echo 'hosts: files dns' >"$root/etc/nsswitch.conf"
for package in libc6 libstdc++6 ca-certificates; do
    install -D -m 644 "/usr/share/doc/$package/copyright" "$root/usr/share/doc/$package/copyright"
done
install -d -m 1777 "$root/tmp"
archive "$root" --exclude-from="$work/user-dirs" . >"$work/layer.tar"
archive "$root" --owner=10001 --group=10001 --files-from="$work/user-dirs" >"$work/user.tar"
tar --concatenate --file "$work/layer.tar" "$work/user.tar"

# As in etcd's image, the user is root, and there is a command but no entry point.
config=$(run_target "$1" --version | jq -Rsc 'capture("Git SHA: orrery-(?<version>[^+\\s]+)\\+?(?<commit>\\S*)") | {
    Cmd: ["/usr/local/bin/etcd"], Env: ["PATH=/usr/local/bin"], WorkingDir: "/var/lib/etcd",
    ExposedPorts: {"2379/tcp": {}, "2380/tcp": {}},
    Labels: {"org.opencontainers.image.title": "Orrery", "org.opencontainers.image.version": .version,
        "org.opencontainers.image.revision": .commit, "org.opencontainers.image.licenses": "Apache-2.0"}}')
oci_image "$work/layer.tar" "$config" "${@:3}"
