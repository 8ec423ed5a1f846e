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
"""Address prefix of this test process, so that concurrent tests use separate bridges."""
NAMES = Path("/etc/netns")
"""`ip netns exec NAME` overlays /etc with the files in this folder's NAME subfolder."""


def ip(*argv: str) -> None:
    subprocess.run(["ip", *argv], check=True, capture_output=True)


@contextmanager
def switched(names: Sequence[str]) -> Iterator[dict[str, str]]:
    """Create a network namespace per name, in which all names resolve. Yield their addresses."""
    bridge = f"m{os.getpid()}"
    addresses = {name: f"{BLOCK}.{number}" for number, name in enumerate(names, 2)}
    hosts = "".join(f"{address} {name}\n" for name, address in (("localhost", "127.0.0.1"), *addresses.items()))
    _remove_left()
    with ExitStack() as stack:
        ip("link", "add", bridge, "type", "bridge")
        stack.callback(ip, "link", "del", bridge)
        ip("addr", "add", f"{BLOCK}.1/24", "dev", bridge)
        ip("link", "set", bridge, "up")
        for number, (name, address) in enumerate(addresses.items()):
            space = space_of(name)
            end = f"{bridge}-{number}"
            ip("netns", "add", space)
            stack.callback(ip, "netns", "del", space)
            (NAMES / space).mkdir(parents=True)
            stack.callback(shutil.rmtree, NAMES / space)
            (NAMES / space / "hosts").write_text(hosts)
            # Refuse DNS queries immediately: gRPC also queries the other address family, and would wait for a response.
            (NAMES / space / "resolv.conf").write_text("nameserver 127.0.0.1\n")
            ip("link", "add", end, "type", "veth", "peer", "name", "eth0", "netns", space)
            stack.callback(
                ip, "link", "del", end
            )  # delete it explicitly, because the kernel removes namespaces asynchronously
            ip("link", "set", end, "master", bridge, "up")
            ip("-n", space, "link", "set", "lo", "up")
            ip("-n", space, "addr", "add", f"{address}/24", "dev", "eth0")
            ip("-n", space, "link", "set", "eth0", "up")
            # A dummy default route, from which Ray determines its own address.
            ip("-n", space, "route", "add", "default", "via", f"{BLOCK}.1")
        yield addresses


def _remove_left() -> None:
    """Remove the bridges of killed test runs, whose addresses would conflict with this run's."""
    listed = subprocess.run(
        ["ip", "-brief", "address", "show", "type", "bridge"], check=True, capture_output=True, text=True
    )
    for line in listed.stdout.splitlines():
        name = line.split()[0]
        is_ours = f" {BLOCK}.1/" in line
        if is_ours and not Path("/proc", name[1:]).exists():
            ip("link", "del", name)


def plug(names: Sequence[str], name: str, *, is_in: bool) -> None:
    """Disconnect or reconnect one of the machines that `switched` created."""
    ip("link", "set", f"m{os.getpid()}-{list(names).index(name)}", "up" if is_in else "down")


def slow_down(space: str, device: str, megabits: int) -> None:
    """Limit a namespace's outgoing bandwidth, in Mbit/s."""
    shape = ["tbf", "rate", f"{megabits}mbit", "burst", "64kb", "latency", "50ms"]
    argv = ["ip", "netns", "exec", space, "tc", "qdisc", "replace", "dev", device, "root", *shape]
    subprocess.run(argv, check=True, capture_output=True)


def space_of(name: str) -> str:
    """The namespace of a machine."""
    return f"muster-{os.getpid()}-{name}"
