#!/bin/bash
# Installs a package in a Debian of its own, looks at what it did, starts the server as its user, and
# takes the package away again. Usage: deploy/test-deb.sh PACKAGE
#
# Needs root.
set -euo pipefail

package=$(realpath "$1")
cd "$(dirname "$0")"
work=$(mktemp -d -t orrery-deb-XXXXXX)
root=$work/root

finish() {
    status=$?
    mountpoint -q "$root/proc" && umount "$root/proc"
    rm -rf "$work"
    exit "$status"
}
trap finish EXIT

./debian-root.sh "$root" adduser
mount --bind /proc "$root/proc"
cp "$package" "$root/orrery.deb"

# The unit, with a program where the real one will be.
sed 's|^ExecStart=.*|ExecStart=/bin/true|' systemd/orrery.service >"$work/orrery.service"
if command -v systemd-analyze >/dev/null; then
    systemd-analyze verify --man=no "$work/orrery.service"
fi

chroot "$root" dpkg --install /orrery.deb
chroot "$root" sh -euc '
    getent passwd orrery
    test -f /usr/lib/systemd/system/orrery.service -a -f /etc/default/orrery
    test "$(stat --format=%a /etc/default/orrery)" = 600
    test ! -e /etc/systemd/system/multi-user.target.wants/orrery.service
    test -z "$(dpkg --verify orrery)"
    install --directory --owner=orrery --mode=0700 /var/lib/orrery
    cd /var/lib/orrery
    setpriv --reuid=orrery --regid=orrery --clear-groups /usr/bin/orrery \
        --listen-client-urls=http://127.0.0.1:0 --advertise-client-urls=http://127.0.0.1:0 \
        --listen-peer-urls=http://127.0.0.1:0 2>log & server=$!
    for _ in $(seq 100); do grep -q "ready to serve client requests" log && break; sleep 0.1; done
    grep -q "ready to serve client requests" log || { cat log; exit 1; }
    kill "$server" && wait "$server"
    test -f default.orrery/member/orrery.json
    dpkg --purge orrery
    test -f default.orrery/member/orrery.json
    ! test -e /etc/default/orrery -o -e /usr/bin/orrery
'

# Up to 0.2.0 the settings were a conffile. An upgrade must keep them, and ask nothing.
mkdir -p "$work"/old/{DEBIAN,etc/default}
printf '%s\n' 'Package: orrery' 'Version: 0.2.0-1' 'Architecture: all' 'Maintainer: none' 'Description: none' >"$work/old/DEBIAN/control"
echo /etc/default/orrery >"$work/old/DEBIAN/conffiles"
echo '# The example of that release' >"$work/old/etc/default/orrery"
dpkg-deb --build "$work/old" "$root/old.deb"
chroot "$root" sh -euc '
    dpkg --install /old.deb
    echo ETCD_NAME=edited >>/etc/default/orrery
    dpkg --install /orrery.deb </dev/null
    grep -x ETCD_NAME=edited /etc/default/orrery
    test "$(stat --format=%a /etc/default/orrery)" = 640
'
echo "package: installed, served, and taken away; the data has stayed"
