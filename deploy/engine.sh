# An engine for tests, and base images for it: what its tests source. They set `work`, a temporary directory.
#
# Needs root where no engine runs: it then installs and starts one of its own, with everything it
# keeps in that directory. Base images that the engine lacks are made with debootstrap.

debian_root=$(realpath "$(dirname "${BASH_SOURCE[0]}")/debian-root.sh")
engine=

# Newer clients need plugins that Debian does not have; its own one goes with its engine.
export PATH=/usr/bin:$PATH
export DOCKER_BUILDKIT=1 COMPOSE_DOCKER_CLI_BUILD=1

ensure_engine() {
    if ! docker info >/dev/null 2>&1; then
        install_engine
        start_engine
    fi
    make_base_image
}

install_engine() {
    command -v dockerd >/dev/null && command -v docker-compose >/dev/null && return
    apt-get update -qq
    DEBIAN_FRONTEND=noninteractive apt-get install --yes -qq --no-install-recommends \
        docker.io docker-compose >"$work/install.log" 2>&1 || {
        cat "$work/install.log"
        return 1
    }
    # The shell remembers the path of a client that it has run before the installation.
    hash -r
}

# Without rules for the firewall; the bridge, which building needs, is taken away at the end.
start_engine() {
    forwarding=$(cat /proc/sys/net/ipv4/ip_forward)
    [ ! -e /sys/class/net/docker0 ] || { echo "an engine without a socket runs" >&2; return 1; }
    dockerd --data-root "$work/data" --exec-root "$work/exec" --pidfile "$work/engine.pid" \
        --host "unix://$work/engine.sock" --iptables=false --ip6tables=false \
        >"$work/engine.log" 2>&1 &
    engine=$!
    export DOCKER_HOST=unix://$work/engine.sock
    for _ in $(seq 100); do
        docker info >/dev/null 2>&1 && return
        kill -0 "$engine" || break
        sleep 0.2
    done
    echo "the engine does not start" >&2
    return 1
}

stop_engine() {
    [ -n "$engine" ] || return 0
    kill "$engine" && wait "$engine"
    ip link delete docker0
    echo "$forwarding" >/proc/sys/net/ipv4/ip_forward
}

make_base_image() {
    docker image inspect debian:bookworm-slim >/dev/null 2>&1 && return
    "$debian_root" "$work/bookworm"
    tar --create --directory "$work/bookworm" . | docker import - debian:bookworm-slim >/dev/null
}
