"""All-reduce over TCP between two network namespaces is bitwise reproducible."""

import hashlib
import os
import secrets
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import msgspec
import pytest

from service.settings import ROOT
from tests.support.eventually import eventually
from tests.support.network import ip, needs_root, slow_down
from tests.unit.workers.collectives.test_collectives import MICRO_BATCHES, reduce_with
from workers.common.wire.costs import Link
from workers.common.wire.protocol import Member, Plan, Restore
from workers.numerics.sampling import split_evenly

pytestmark = [pytest.mark.slow, needs_root]
ADDRESSES = ("10.87.13.1", "10.87.13.2")


@contextmanager
def two_nodes() -> Iterator[tuple[str, str]]:
    """Create two linked network namespaces, and yield their names."""
    names = (f"muster-{os.getpid()}-a", f"muster-{os.getpid()}-b")
    with ExitStack() as stack:
        for name in names:
            ip("netns", "add", name)
            stack.callback(ip, "netns", "del", name)
        ends = (f"m{os.getpid()}a", f"m{os.getpid()}b")
        ip("link", "add", ends[0], "type", "veth", "peer", "name", ends[1])
        for name, end, address in zip(names, ends, ADDRESSES, strict=True):
            ip("link", "set", end, "netns", name, "name", "cable")
            ip("-n", name, "addr", "add", f"{address}/24", "dev", "cable")
            ip("-n", name, "link", "set", "cable", "up")
        yield names


class Node:
    """A rank in its own network and PID namespaces."""

    def __init__(self, name: str, host: str, rank: int, *more: str) -> None:
        argv = ["ip", "netns", "exec", name, "unshare", "--pid", "--fork", "--mount-proc", "--kill-child"]
        command = [*argv, sys.executable, "-m", "tests.nodes.member", host, str(rank), *more]
        pipe = subprocess.PIPE
        self.process = subprocess.Popen(command, cwd=ROOT, stdin=pipe, stdout=pipe, text=True)
        self.address = self.read_line()

    def read_line(self) -> str:
        assert self.process.stdout is not None
        return self.process.stdout.readline().strip()

    def send_plan(self, plan: Plan) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(msgspec.json.encode(plan).decode() + "\n")
        self.process.stdin.flush()

    def end(self) -> None:
        self.process.kill()
        self.process.communicate()


@contextmanager
def members(names: tuple[str, str], *more: str) -> Iterator[tuple[list[Node], Plan]]:
    with ExitStack() as stack:
        nodes = []
        for rank, (name, host) in enumerate(zip(names, ADDRESSES, strict=True)):
            node = Node(name, host, rank, *more)
            stack.callback(node.end)
            nodes.append(node)
        dealt = tuple(
            Member(rank, rank, node.address, *share)
            for rank, (node, share) in enumerate(zip(nodes, split_evenly(MICRO_BATCHES, 2), strict=True))
        )
        yield nodes, Plan("job", 1, 1, dealt, secrets.token_hex(32), Restore(0))


def test_inter_node_all_reduce_is_bitwise_equal_to_intra_node() -> None:
    with two_nodes() as names, members(names) as (nodes, plan):
        for node in nodes:
            node.send_plan(plan)
        digest = hashlib.sha256(reduce_with(2, MICRO_BATCHES)).hexdigest()
        assert [node.read_line() for node in nodes] == [f"{digest} 0"] * 2, "and nobody read the other's memory"


def measure_link(megabits: int) -> list[Link]:
    with two_nodes() as names, members(names, "time") as (nodes, plan):
        for name in names:
            slow_down(name, "cable", megabits)
        for node in nodes:
            node.send_plan(plan)
        return [msgspec.json.decode(node.read_line(), type=Link) for node in nodes]


@pytest.mark.sample(1)
@pytest.mark.parametrize("megabits", [100, 400])
def test_measured_bandwidth_matches_the_link_rate(megabits: int) -> None:
    rate = megabits * 1e6 / 8

    def reaches_the_rate() -> bool:
        links = measure_link(megabits)
        assert all(link.speed < 1.15 * rate and link.turn > 0 for link in links), links
        return all(link.speed > 0.85 * rate and link.turn < 0.005 for link in links)

    # CPU contention only slows a measurement down, so a slow one is repeated and a fast one fails at once.
    eventually(reaches_the_rate, 60)


def test_link_failure_is_distinguished_from_a_closed_connection() -> None:
    with two_nodes() as names, members(names) as (nodes, plan):
        ip("-n", names[1], "link", "set", "cable", "down")
        nodes[1].send_plan(plan)
        assert nodes[1].read_line() == "lost 0 cut"


def go_on(node: Node) -> None:
    assert node.process.stdin is not None
    node.process.stdin.write("\n")
    node.process.stdin.flush()


def test_network_partition_is_distinguished_from_a_slow_rank() -> None:
    with two_nodes() as names, members(names, "stay") as (nodes, plan):
        for node in nodes:
            node.send_plan(plan)
        assert [node.read_line() for node in nodes] == ["waits"] * 2
        go_on(nodes[0])
        time.sleep(8)  # the peer sends nothing, but its kernel still responds
        ip("-n", names[1], "link", "set", "cable", "down")
        began = time.monotonic()
        assert nodes[0].read_line() == "lost 1 cut"
        assert time.monotonic() - began > 4
