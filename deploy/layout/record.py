#!/usr/bin/env python3
"""Prints name prefixes of the functions that a member runs, for `build.rs`.

usage: record.py ORRERY ETCDCTL

ORRERY is a release build with symbols. Needs valgrind and binutils.
"""

import contextlib
import itertools
import os
import re
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path
from typing import NamedTuple

# A shorter prefix is preferred if it adds less unused code than this per line that it saves.
LINE_COST_BYTES = 1024
TIMEOUT_SECS = 120


class Function(NamedTuple):
    """A symbol, without the suffix that LLVM adds to duplicates."""

    name: str
    size: int
    is_used: bool


def free_addresses(count: int) -> list[str]:
    """Returns distinct loopback addresses whose ports the system chose."""
    with contextlib.ExitStack() as stack:
        servers = [
            stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)
        ]
        return [f"127.0.0.1:{server.getsockname()[1]}" for server in servers]


def send_requests(etcdctl: str, clients: list[str], tls: str) -> None:
    """Sends everyday requests to the first member, as a follower and then as the leader."""
    command = [etcdctl, f"--dial-timeout={TIMEOUT_SECS}s", f"--command-timeout={TIMEOUT_SECS}s"]

    def call(line: str, to: str = clients[0], stdin: str = "") -> str:
        arguments = [*command, f"--endpoints={to}", *line.split()]
        return subprocess.check_output(arguments, input=stdin, text=True)

    call("member list")
    for leader, revision in ((clients[1], 2), (clients[0], 4)):
        member = call("endpoint status", leader).split(", ")[1]
        call(f"move-leader {member}", ",".join(clients))
        watch = [*command, f"--endpoints={clients[0]}", "watch", "--prefix", "--prev-kv", "k"]
        with subprocess.Popen(watch, stdout=subprocess.DEVNULL) as watcher:
            try:
                lease = call("lease grant 600").split()[1]
                for client in clients:
                    call(f"put k{client} v --lease={lease}", client)
                    call(f"get k{client}", client)
                    call(f"lease keep-alive --once {lease}", client)
                call("txn", stdin='mod("k") = "0"\n\nput k v\n\nget k\n\n')
                for line in ("get --prefix k", "del k", f"lease revoke {lease}", "endpoint health"):
                    call(line)
                call(f"compact {revision}")
                time.sleep(12)  # lets the periodic jobs run
            finally:
                watcher.terminate()
    call("--insecure-skip-tls-verify get k", f"https://{tls}")
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    for path in ("metrics", "health", "readyz", "livez"):
        opener.open(f"http://{clients[0]}/{path}", timeout=TIMEOUT_SECS).read()


def trace(binary: Path, etcdctl: str) -> set[str]:
    """Runs three members in the binary's directory, and returns the symbols that one executed."""
    tls, *addresses = free_addresses(7)
    clients, peers = addresses[:3], addresses[3:]
    cluster = ",".join(f"m{i}=http://{peer}" for i, peer in enumerate(peers))
    valgrind = "valgrind --tool=callgrind --demangle=no --compress-strings=no"
    with contextlib.ExitStack() as stack:
        for i, (client, peer) in enumerate(zip(clients, peers, strict=True)):
            line = (
                f"./{binary.name} --name=m{i} --initial-cluster={cluster} --log-outputs=m{i}.log"
                f" --listen-peer-urls=http://{peer} --initial-advertise-peer-urls=http://{peer}"
                f" --advertise-client-urls=http://{client} --listen-client-urls=http://{client}"
            )
            if i == 0:
                line = f"{valgrind} -q --callgrind-out-file=calls {line},https://{tls} --auto-tls"
            member = stack.enter_context(subprocess.Popen(line.split(), cwd=binary.parent))
            stack.callback(member.terminate)
        send_requests(etcdctl, clients, tls)
    calls = (binary.parent / "calls").read_text()
    return set(re.findall(r"^fn=([^'\n]+)", calls, re.MULTILINE))


def functions(binary: Path, executed: set[str]) -> list[Function]:
    """Lists the functions by name. An alias of an executed function counts as used."""
    table = subprocess.check_output(["nm", "--print-size", binary], text=True)
    symbols = re.findall(r"^(\w+) (\w+) [tTwW] (\S+)$", table, re.MULTILINE)
    used = {address for address, _, name in symbols if name in executed}
    return sorted(
        Function(name.partition("E.")[0], int(size, 16), address in used)
        for address, size, name in symbols
    )


def cover(group: list[Function], length: int = 0) -> tuple[int, list[str]]:
    """Returns the cheapest prefixes that match all used functions, and their cost in bytes.

    `group` is sorted, and has all functions that share its first `length` characters.
    """
    if not any(function.is_used for function in group):
        return 0, []
    first = group[0]
    whole = LINE_COST_BYTES + sum(function.size for function in group), [first.name[:length]]
    shared = os.path.commonprefix([first.name, group[-1].name])
    if any(function.is_used and function.name == shared for function in group):
        return whole
    end = len(shared) + 1
    branches = itertools.groupby(group, lambda function: function.name[:end])
    parts = [cover(list(branch), end) for _, branch in branches]
    split = sum(cost for cost, _ in parts), [line for _, lines in parts for line in lines]
    return min(whole, split)


def main() -> None:
    """Prints one prefix per line."""
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    with tempfile.TemporaryDirectory() as directory:
        binary = Path(directory) / "orrery"
        subprocess.run(["objcopy", "--strip-debug", sys.argv[1], binary], check=True)
        _, prefixes = cover(functions(binary, trace(binary, sys.argv[2])))
    if not prefixes:
        sys.exit(f"{sys.argv[1]} has no symbols")
    print("# Generated by `make code-layout`.", *prefixes, sep="\n")


if __name__ == "__main__":
    main()
