#!/bin/bash
# Boots a Debian whose first process is systemd, installs a package in it, and has systemd run a member:
# started, used, killed, stopped. Usage: deploy/test-unit.sh PACKAGE ETCDCTL
#
# Needs root. Installs systemd-nspawn if it is missing.
set -euo pipefail

package=$(realpath "$1")
etcdctl=$(realpath "$2")
here=$(dirname "$0")
work=$(mktemp -d -t orrery-unit-XXXXXX)
root=$work/root
trap 'rm -rf "$work"' EXIT

command -v systemd-nspawn >/dev/null || "$here/../tests/install-packages.sh" systemd-container
"$here/debian-root.sh" "$root" adduser systemd systemd-sysv dbus
install "$package" "$root/orrery.deb"
install "$etcdctl" "$root/usr/local/bin/etcdctl"

# Runs inside, as a service of its own.
cat >"$root/usr/local/bin/look" <<'EOF'
#!/bin/sh
set -eux
trap '[ -f /passed ] || journalctl --no-pager --unit=orrery' EXIT
main() { systemctl show --property=MainPID --value orrery; }
# `set -e` ignores a command that is negated with `!`.
fails() { ! "$@"; }
dpkg --install /orrery.deb
fails systemctl is-active orrery
echo 'ETCD_LOG_LEVEL=warn' >>/etc/default/orrery
# Comes back when the member serves: it says so itself.
systemctl enable --now orrery
test "$(stat --format=%U /proc/$(main))" = orrery
etcdctl put unit kept
test "$(etcdctl get unit --print-value-only)" = kept
test -d /var/lib/orrery/data

before=$(main)
kill -KILL "$before"
for _ in $(seq 200); do
    sleep 0.1
    if systemctl is-active orrery && [ "$(main)" != "$before" ]; then break; fi
done
test "$(etcdctl get unit --print-value-only)" = kept

# An upgrade restarts the member.
before=$(main)
dpkg --install /orrery.deb
test "$(main)" != "$before"

systemctl restart orrery
test "$(etcdctl get unit --print-value-only)" = kept
systemctl stop orrery
test "$(systemctl show --property=Result --value orrery)" = success
# What was asked for in its settings is what it does: no line of information.
journalctl --unit=orrery --output=cat | fails grep '"level":"info"'

echo 'ETCD_HEARTBEAT_INTERVAL=nonsense' >>/etc/default/orrery
fails timeout 20 systemctl start orrery
journalctl --unit=orrery --output=cat | grep nonsense
dpkg --purge orrery
test -d /var/lib/orrery/data
touch /passed
EOF
chmod 755 "$root/usr/local/bin/look"
cat >"$root/etc/systemd/system/look.service" <<'EOF'
[Unit]
After=basic.target dbus.service
[Service]
Type=oneshot
ExecStart=/usr/local/bin/look
StandardOutput=file:/look.log
StandardError=file:/look.log
ExecStopPost=/bin/systemctl --no-block poweroff
EOF
mkdir -p "$root/etc/systemd/system/multi-user.target.wants"
ln -s /etc/systemd/system/look.service "$root/etc/systemd/system/multi-user.target.wants/"

# A network of its own, with nothing but loopback.
timeout 180 systemd-nspawn --quiet --directory="$root" --boot --register=no --keep-unit \
    --private-network >"$work/boot.log" 2>&1 </dev/null || tail -n 5 "$work/boot.log"
if [ ! -f "$root/passed" ]; then
    cat "$root/look.log" || cat "$work/boot.log"
    exit 1
fi
echo "unit: started by systemd, used, killed, restarted, stopped, and taken away; the data has stayed"
