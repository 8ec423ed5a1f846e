"""Launcher for a bare process group, without Ray, hosts or reporting."""

import multiprocessing
import secrets
from collections.abc import Callable
from datetime import timedelta
from multiprocessing.connection import Connection
from typing import Any

from workers.collectives.links import listen
from workers.collectives.memory import SharedMemory
from workers.collectives.rendezvous import form_group
from workers.common.wire.protocol import Member, Plan, Restore
from workers.numerics.grid import needs_grid
from workers.numerics.sampling import split_evenly

Body = Callable[..., Any]
HERE = "127.0.0.1"


def _member(rank: int, body: Body, args: tuple[Any, ...], channel: Connection, host: str) -> None:
    listener = listen(host, SharedMemory() if host == HERE else None)
    channel.send(listener.address)
    plan: Plan = channel.recv()
    group = form_group(plan, rank, listener, timedelta(seconds=120))
    channel.send(body(group, plan, *args))
    channel.recv()
    group.close()


def run_group(count: int, micro_batch_count: int, body: Body, *args: Any, is_apart: bool = False) -> list[Any]:
    """Run `body(group, plan, *args)` on `count` ranks and return the results in rank order.

    `is_apart` simulates separate nodes: each rank has its own address and no shared memory.
    """
    context = multiprocessing.get_context("spawn")
    channels = []
    processes = []
    for rank in range(count):
        ours, theirs = context.Pipe()
        host = f"127.0.1.{rank + 1}" if is_apart else HERE
        process = context.Process(target=_member, args=(rank, body, args, theirs, host))
        process.start()
        channels.append(ours)
        processes.append(process)
    addresses = [channel.recv() for channel in channels]
    shares = split_evenly(micro_batch_count, count)
    members = tuple(Member(rank, rank, address, *shares[rank]) for rank, address in enumerate(addresses))
    plan = Plan("bench", 1, 1, members, secrets.token_hex(32), Restore(0), is_grid=needs_grid(count))
    for channel in channels:
        channel.send(plan)
    results = [channel.recv() for channel in channels]
    for channel, process in zip(channels, processes, strict=True):
        channel.send(None)
        process.join()
    return results
