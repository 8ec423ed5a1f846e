"""Detection of this node's place in a batch allocation, from options or from the platform's environment variables."""

import ipaddress
import os
import socket
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import psutil

from service.errors import Unsupported
from service.install.home import own_address
from workers.common.messages.reason import Reason

SAVE_LEAD_SECONDS = 180.0
"""How long before a time limit the job saves and stops: the default `limits.stop`, and a minute to shut down."""
MAX_LEAD_SHARE = 0.25
"""The largest part of a short allocation that this lead takes."""
ROUTES = Path("/proc/net/route")


@dataclass(frozen=True, slots=True)
class Platform:
    """The names of a platform's variables."""

    nodes: str
    rank: str
    head: str
    """The first node's name, alone or at the start of a list. Only that node reads it."""
    identity: tuple[str, ...]
    """Variables that all nodes share, and that differ between concurrent allocations."""


OPTIONS = Platform("--nnodes", "--node-rank", "--master-addr", ())
SLURM = Platform("SLURM_STEP_NUM_NODES", "SLURM_NODEID", "", ("SLURM_JOB_ID", "SLURM_STEP_ID"))
MODELARTS = Platform("MA_NUM_HOSTS", "VC_TASK_INDEX", "VC_WORKER_HOSTS", ("VC_WORKER_HOSTS",))
TORCHRUN_OPTIONS = Platform("PET_NNODES", "PET_NODE_RANK", "PET_MASTER_ADDR", ("PET_MASTER_ADDR", "PET_MASTER_PORT"))
TORCHRUN = Platform("WORLD_SIZE", "RANK", "MASTER_ADDR", ("MASTER_ADDR", "MASTER_PORT"))
PLATFORMS = SLURM, MODELARTS, TORCHRUN_OPTIONS, TORCHRUN


@dataclass(frozen=True, slots=True)
class Allocation:
    """This node's place among the nodes that run one command. The node of rank 0 is the head."""

    nodes: int = 1
    rank: int = 0
    head: str = ""
    identity: tuple[str, ...] = ()


def detect_allocation(environ: Mapping[str, str], options: Mapping[str, str]) -> Allocation:
    """Return the allocation. `options` are the given ones by flag, and override variables. Raises Unsupported."""
    values = {**environ, **options}
    found = next((each for each in PLATFORMS if values.get(each.nodes) and values.get(each.rank)), OPTIONS)
    nodes_name = OPTIONS.nodes if OPTIONS.nodes in options else found.nodes
    rank_name = OPTIONS.rank if OPTIONS.rank in options else found.rank
    nodes = _read_integer(values, nodes_name, least=1) or 1
    if OPTIONS.rank not in options:
        _require_one_process_per_node(values, found, nodes)
    if nodes == 1 and OPTIONS.rank not in options:  # ModelArts leaves the index of a single node undefined
        return Allocation()
    rank = _read_integer(values, rank_name, least=0)
    if rank is None or rank >= nodes:
        raise Unsupported(
            Reason.of("launch_rank_invalid", name=rank_name, value=values.get(rank_name, ""), count=nodes)
        )
    head = options.get(OPTIONS.head) or values.get(found.head, "").partition(",")[0] or socket.gethostname()
    return Allocation(nodes, rank, head, tuple(values.get(name, "") for name in found.identity))


def _require_one_process_per_node(values: Mapping[str, str], platform: Platform, nodes: int) -> None:
    expected = {"LOCAL_WORLD_SIZE": 1}
    if platform is SLURM:
        expected["SLURM_STEP_NUM_TASKS"] = nodes
    elif OPTIONS.nodes not in values:  # a batch script itself runs only on its first node
        expected["SLURM_JOB_NUM_NODES"] = nodes
    for name, count in expected.items():
        if _read_integer(values, name, least=1) not in (None, count):
            raise Unsupported(Reason.of("launch_once_per_node", name=name, value=values[name], count=count))


def is_surplus_process(environ: Mapping[str, str]) -> bool:
    """Return whether ModelArts has started this process for an NPU other than the node's first.

    Its preset Ascend images run the boot file once per NPU, and wait until all of them have exited with 0.
    """
    is_per_device = all(environ.get(name) for name in (MODELARTS.nodes, "RANK_ID", "RANK_SIZE"))
    return is_per_device and bool(_read_integer(environ, "ASCEND_DEVICE_ID", least=0))


def find_head_address(name: str) -> str:
    """Return the address at which other nodes reach this one, which has that name. Raises Unsupported."""
    if (own := own_address(name)) is not None:
        return own
    if not _is_hidden_by_loopback(name):  # a pod's name may resolve late
        return name
    is_up = {interface: status.isup for interface, status in psutil.net_if_stats().items()}
    addresses = {
        entry.address: interface
        for interface, entries in psutil.net_if_addrs().items()
        for entry in entries
        if entry.family == socket.AF_INET and is_up.get(interface) and not _is_loopback(entry.address)
    }
    routes = [line.split() for line in ROUTES.read_text().splitlines()[1:]]
    defaults = {route[0] for route in routes if route[1] == route[7] == "00000000"}  # the destination and the mask
    usable = [address for address, interface in addresses.items() if interface in defaults] or list(addresses)
    if not addresses:  # without a network, all nodes are on this host
        return name
    if len(usable) > 1:
        raise Unsupported(Reason.of("launch_loopback_name", name=name, addresses=", ".join(usable)))
    return usable[0]


def _is_hidden_by_loopback(name: str) -> bool:
    """Return whether a host's name resolves to loopback, as Debian's /etc/hosts makes it. `localhost` is meant to."""
    try:
        addresses = [str(entry[4][0]) for entry in socket.getaddrinfo(name, 0)]
    except OSError:
        return False
    return name not in ("localhost", *addresses) and all(map(_is_loopback, addresses))


def _is_loopback(address: str) -> bool:
    return ipaddress.ip_address(address).is_loopback


def _read_integer(values: Mapping[str, str], name: str, least: int) -> int | None:
    if not (text := values.get(name)):
        return None
    if not text.isdecimal() or int(text) < least:
        raise Unsupported(Reason.of("launch_number_invalid", name=name, value=text, least=least))
    return int(text)


def count_allocated_cpus(environ: Mapping[str, str]) -> int | None:
    """Return the cores that Slurm grants on this node, which it need not enforce. None leaves the count to Ray."""
    granted = _read_integer(environ, "SLURM_CPUS_ON_NODE", least=1)
    return None if granted is None else min(granted, len(os.sched_getaffinity(0)))


def choose_stop_time(environ: Mapping[str, str], time_limit: float | None, now: float) -> float | None:
    """Return the Unix time at which the job must save and stop, or None if no time limit is known."""
    ends = _read_integer(environ, "SLURM_JOB_END_TIME", least=0), None if time_limit is None else now + time_limit
    end = min(filter(None, ends), default=None)
    return None if end is None else end - min(SAVE_LEAD_SECONDS, MAX_LEAD_SHARE * (end - now))
