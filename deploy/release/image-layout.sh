#!/bin/bash
# Adds Orrery to the root directory of an image, in the layout of etcd's image. `make release` and the Dockerfile use
# it. Prints the directories that must belong to the user `orrery`, since a new volume inherits their owner.
#
#   image-layout.sh ROOT ORRERY
set -euo pipefail
umask 022
root=$1

install -D "$2" "$root/usr/local/bin/orrery"
ln -s orrery "$root/usr/local/bin/etcd"
ln -s orrery "$root/usr/local/bin/etcdutl"
install -D -m 644 "$(dirname "$0")/../../LICENSE" "$root/usr/share/doc/orrery/LICENSE"
# This is not the default user, because etcd's image runs as root, and existing pods and volumes rely on that.
echo orrery:x:10001:10001::/var/lib/orrery:/sbin/nologin >>"$root/etc/passwd"
echo orrery:x:10001: >>"$root/etc/group"
install -d -m 700 "$root/var/lib/etcd" "$root/var/lib/orrery"
install -d "$root/certs"
printf '%s\n' /certs /var/lib/orrery
