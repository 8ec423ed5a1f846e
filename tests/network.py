"""Simulated machines: network namespaces connected by a bridge. Needs root."""

import os
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

needs_root = pytest.mark.skipif(
    os.geteuid() != 0 or shutil.which("ip") is None, reason="network namespaces need root and ip"
)
BLOCK = f"10.87.{14 + int(os.environ.get('PYTEST_XDIST_WORKER', 'gw0')[2:])}"
"""How addresses begin here: tests that run side by side have bridges side by side."""
NAMES = Path("/etc/netns")
"""`ip netns exec NAME` puts what is below NAME here in the place of /etc's own files."""


def ip(*words: str) -> None:
    subprocess.run(["ip", *words], check=True, capture_output=True)


@contextmanager
def switched(names: Sequence[str]) -> Iterator[dict[str, str]]:
    """A namespace for each name, in which all the names are known; the address of each."""
    bridge, addresses = f"m{os.getpid()}", {name: f"{BLOCK}.{number}" for number, name in enumerate(names, 2)}
    hosts = "".join(f"{address} {name}\n" for name, address in (("localhost", "127.0.0.1"), *addresses.items()))
    _remove_left()
    with ExitStack() as stack:
        ip("link", "add", bridge, "type", "bridge")
        stack.callback(ip, "link", "del", bridge)
        ip("addr", "add", f"{BLOCK}.1/24", "dev", bridge)
        ip("link", "set", bridge, "up")
        for number, (name, address) in enumerate(addresses.items()):
            space, end = space_of(name), f"{bridge}-{number}"
            ip("netns", "add", space)
            stack.callback(ip, "netns", "del", space)
            (NAMES / space).mkdir(parents=True)
            stack.callback(shutil.rmtree, NAMES / space)
            (NAMES / space / "hosts").write_text(hosts)
            # Refused at once: gRPC also asks for an address of the other kind, and would wait for an answer.
            (NAMES / space / "resolv.conf").write_text("nameserver 127.0.0.1\n")
            ip("link", "add", end, "type", "veth", "peer", "name", "eth0", "netns", space)
            stack.callback(ip, "link", "del", end)  # at once: the kernel takes its time with a namespace
            ip("link", "set", end, "master", bridge, "up")
            ip("-n", space, "link", "set", "lo", "up")
            ip("-n", space, "addr", "add", f"{address}/24", "dev", "eth0")
            ip("-n", space, "link", "set", "eth0", "up")
            # Leads nowhere: Ray asks by which way it would go out to learn its own address.
            ip("-n", space, "route", "add", "default", "via", f"{BLOCK}.1")
        yield addresses


def _remove_left() -> None:
    """Remove the bridges of test runs that were killed: they would take this run's addresses."""
    listed = subprocess.run(
        ["ip", "-brief", "address", "show", "type", "bridge"], check=True, capture_output=True, text=True
    )
    for line in listed.stdout.splitlines():
        name, is_ours = line.split()[0], f" {BLOCK}.1/" in line
        if is_ours and not Path("/proc", name[1:]).exists():
            ip("link", "del", name)


def plug(names: Sequence[str], name: str, *, is_in: bool) -> None:
    """Pull the cable of one of the machines that `switched` made, or put it in again."""
    ip("link", "set", f"m{os.getpid()}-{list(names).index(name)}", "up" if is_in else "down")


def slow_down(space: str, device: str, megabits: int) -> None:
    """Let no more than so many megabits a second leave a namespace."""
    shape = ["tbf", "rate", f"{megabits}mbit", "burst", "64kb", "latency", "50ms"]
    words = ["ip", "netns", "exec", space, "tc", "qdisc", "replace", "dev", device, "root", *shape]
    subprocess.run(words, check=True, capture_output=True)


def space_of(name: str) -> str:
    """The namespace of a machine."""
    return f"muster-{os.getpid()}-{name}"
