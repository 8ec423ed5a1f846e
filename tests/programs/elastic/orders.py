"""Faults and measurements within a rank, at the moments that the file GENERATION.json orders.

The rank appends what has happened to `log.jsonl` in the same folder.
"""

import gc
import json
import os
import signal
import threading
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import mindspore as ms
import numpy as np
from msgspec.structs import replace

from tests.support.released_generations import require_released_generations
from workers.common.messages.reason import NOTHING
from workers.common.wire.activity import Activity, read_page
from workers.compute.transport import hccl_library
from workers.compute.transport.hccl import HcclCommunicator
from workers.compute.transport.hccl_stream import HcclStream
from workers.rank import session
from workers.rank.features import transport_choice
from workers.rank.generation import Generation
from workers.rank.hooks import PROGRAM_HOOKS, Hook
from workers.rank.session import Session
from workers.rank.features.transport_switch import HISTORY

POLL_SECONDS = 0.01
BLOCKED_POLLS = 20
MAX_POLLS = 2000
RANK = SimpleNamespace(folder=None, generation=0, order={}, steps=0, exchanges=0, chosen=0, is_training=False)


def follow_orders(folder: str) -> None:
    """Install the hooks, once per process."""
    if RANK.folder is not None:
        return
    RANK.folder = Path(folder)
    PROGRAM_HOOKS.append(Steps)
    require_released_generations()
    wrap(Session, "join", before=read_order)
    wrap(session, "confirm_device", after=lambda: log("recovered"))
    wrap(hccl_library, "create_communicator", lambda *_: die_at("initialization"), lambda *_: die_at("linking"))
    wrap(HcclStream, "start_test", after=lambda *_: die_at("self-test"))
    wrap(HcclStream, "_abort", before=lambda _: log("abort"))
    wrap(HcclStream, "_abort_compute", before=lambda stream: stream.blocks_compute and log("compute abort"))
    wrap(HcclCommunicator, "start", before_exchange, after_exchange)


def wrap(owner: Any, name: str, before: Callable | None = None, after: Callable | None = None) -> None:
    """Call functions with the arguments of a method, before and after it."""
    original = getattr(owner, name)

    def wrapped(*arguments: Any) -> Any:
        if before:
            before(*arguments)
        result = original(*arguments)
        if after:
            after(*arguments)
        return result

    setattr(owner, name, wrapped)


def log(kind: str, **values: Any) -> None:
    """Append an entry with one write, which is atomic."""
    entry = {"kind": kind, "pid": os.getpid(), "generation": RANK.generation, **values}
    with (RANK.folder / "log.jsonl").open("a") as file:
        file.write(json.dumps(entry) + "\n")


def read_order(_: Session, plan: Any, __: Any) -> None:
    """Begin a generation."""
    RANK.generation = plan.generation
    RANK.order = json.loads((RANK.folder / f"{plan.generation}.json").read_text())
    RANK.steps = 0
    RANK.exchanges = 0
    RANK.is_training = False


def is_due(moment: str) -> bool:
    """Return whether this rank must die at such a moment."""
    return RANK.order.get("victim") == os.getpid() and RANK.order["moment"] == moment


def die(moment: str) -> None:
    """Log the moment, and end as a killed process does."""
    log("kill", moment=moment)
    os.kill(os.getpid(), signal.SIGKILL)


def die_at(moment: str) -> None:
    """Die if this is the ordered moment."""
    if is_due(moment):
        die(moment)


def before_exchange(_: HcclCommunicator, sends: dict, receives: dict, *__: int) -> None:
    """Die while a given peer waits for this exchange."""
    RANK.exchanges += 1
    if is_due("blocked transfer") and is_chosen() and RANK.order["witness"] in {*sends, *receives}:
        wait_until_blocked(Path(RANK.order["witness_page"]))
        die("blocked transfer")


def after_exchange(*_: Any) -> None:
    """Die with a transfer in flight."""
    if not RANK.is_training:
        die_at("state copy")
    elif is_chosen():
        die_at("launched transfer")


def is_chosen() -> bool:
    """Return whether the chosen exchange has been reached. The generation's first step only counts the exchanges."""
    return RANK.steps > 0 and RANK.exchanges > RANK.chosen


def wait_until_blocked(page: Path) -> None:
    """Wait until a peer has been waiting for some time."""
    blocked = 0
    for _ in range(MAX_POLLS):
        blocked = blocked + 1 if read_page(page)[0] in (Activity.SEND, Activity.GATHER) else 0
        if blocked == BLOCKED_POLLS:
            return
        time.sleep(POLL_SECONDS)


class Steps(Hook):
    """Counts steps, kills at other moments, and holds a generation until the next plan."""

    def __init__(self, generation: Generation) -> None:
        super().__init__(generation)
        self._began = 0.0
        self._rank_state.work = replace(self._rank_state.work, **RANK.order.get("work", {}))
        if RANK.order.get("forgets_stall"):
            HISTORY.failure = NOTHING
        transport_choice.FIRST_RETRY_SECONDS = RANK.order.get("retry_seconds", transport_choice.MAX_RETRY_SECONDS)

    def before_step(self) -> None:
        """See Hook.before_step."""
        order = RANK.order
        if RANK.steps == 0:
            if order.get("moment") not in (None, "any time"):  # a blocked earlier set-up may have delayed HCCL
                self._generation.transport.wait_for_direct(1 << 40)
            RANK.is_training = True
            RANK.exchanges = 0
            self._began = time.monotonic()
        elif RANK.steps == 1 and is_due("any time"):
            threading.Timer(order["fraction"] * (time.monotonic() - self._began), die, ["any time"]).start()
        if order.get("stalls"):
            self._stall()
        if RANK.steps == order.get("hold_after"):
            self._hold()

    def after_update(self) -> None:
        """See Hook.after_update."""
        if RANK.steps == 0:
            RANK.chosen = int((1 + RANK.order.get("fraction", 0)) * RANK.exchanges)
        RANK.steps += 1
        if RANK.steps == 2 and RANK.order.get("victim") == os.getpid():  # the moment has not come
            die("between steps")

    def _stall(self) -> None:
        """Receive what no peer sends."""
        ranks = self._generation.groups.dp_group
        receives = {peer: [np.zeros(1)] for peer in ranks if peer != self._generation.group.rank}
        self._generation.transport.get_communicator(ranks).start({}, receives).wait()

    def _hold(self) -> None:
        if RANK.order.get("measures"):
            gc.collect()
            ms.runtime.synchronize()
        is_direct = self._generation.transport.is_direct
        log("hold", is_direct=is_direct, tensor_bytes=ms.runtime.memory_allocated())
        with self._rank_state.page.within(Activity.IDLE):
            while self._rank_state.channel.newest_plan() <= RANK.generation:
                time.sleep(POLL_SECONDS)
