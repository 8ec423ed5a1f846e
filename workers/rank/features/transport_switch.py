"""The switch of a process group from the host to HCCL, which all members make at the same point.

Members exchange offers, open their communicators in the background, and compare their progress before each step. They
repeat a failed set-up with a backoff.

`auto` trains through the host during the set-up, unless a step or a state copy would move 1 GiB or more: it then waits
up to one second per GB. `hccl` always waits. After a failure, the backoff doubles from a minute up to an hour. A new
generation tries at once, but after three failures in a row, it does not wait for the result.
"""

import logging
import math
import os
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

import msgspec
import numpy as np

from workers.collectives.links import listen
from workers.collectives.side_channel import Ranks
from workers.collectives.transport import Communicator
from workers.common.errors import DeviceUnusable, HcclError, PeerLost
from workers.common.messages.codes import Code
from workers.common.messages.reason import NOTHING, Reason
from workers.common.wire.devices import VISIBLE_VARIABLES, is_simulated
from workers.common.wire.hccl import COMMANDS, allows_stream_waits, check_rank_count, decide_hccl, name_mesh
from workers.common.wire.protocol import Work
from workers.common.wire.reports import Record
from workers.compute.device.arithmetic import adds_like_host
from workers.compute.device.faults import is_hardware_fault
from workers.compute.internals.runtime import probe_compute_stream, read_chip_family, synchronize_streams_only
from workers.compute.transport.hccl import TRAFFIC, addresses_views
from workers.compute.transport.hccl_group import HcclGroup, is_setup_blocked
from workers.compute.transport.hccl_library import get_context
from workers.numerics.mesh import list_communicators
from workers.rank.features.transport_choice import (
    COPY_WAIT_SHARE,
    SETUP_SHARE,
    Offer,
    Why,
    choose_retry_seconds,
    choose_transport,
    choose_wait_seconds,
    is_worth_waiting,
)
from workers.rank.generation import Generation
from workers.rank.hooks import Hook

log = logging.getLogger(__name__)

POLL_SECONDS = 0.1
"""The interval at which waiting members compare their progress."""
RETRY_CHECK_STEPS = 8
"""The interval at which members compare their clocks after a failed set-up, which takes an exchange."""


@dataclass(slots=True)
class HcclHistory:
    """What this process keeps from one generation to the next. Joining ranks learn it from the others' offers."""

    failed_setups: int = 0
    failure: Reason = NOTHING
    announced: Reason = NOTHING


HISTORY = HcclHistory()


class SetupProgress(msgspec.Struct, frozen=True, array_like=True):
    """A member's progress in the set-up."""

    is_open: bool
    error: Why
    waits: bool


class TransportSwitch(Hook):
    """Opens HCCL's communicators, by default those of the plan's mesh. The session closes them."""

    def __init__(self, generation: Generation, communicators: Sequence[Ranks] | None = None) -> None:
        super().__init__(generation)
        self._communicators = communicators
        self._is_decided = False
        self._offers: list[Offer] = []
        self._why = NOTHING
        self._hccl: HcclGroup | None = None
        self._is_opening = False
        self._setup_seconds = 0.0
        self._compared_at = 0.0
        self._retry_at: float | None = None
        self._steps_since_failure = 0
        self._sent = TRAFFIC.sent

    def wait_for_direct(self, size: int) -> None:
        """Wait a limited time for HCCL before a state copy of `size` bytes. A closing generation does not wait."""
        is_closing = self._generation.plan.is_closing
        self._wait(size, 0.0 if is_closing else COPY_WAIT_SHARE * self._rank_state.work.patience)

    def prepare_steps(self) -> None:
        """Wait for HCCL if the job asks for it, or if a step through the host would take long."""
        self._wait(_estimate_step_bytes(self._generation), math.inf)

    def _wait(self, size: int, asked_seconds: float) -> None:
        if not self._is_decided:
            self._is_decided = True
            self._decide(size)
        wait_until = time.monotonic() + choose_wait_seconds(self._offers, size, asked_seconds)
        while self._hccl is not None and self._compare_progress(waits=time.monotonic() < wait_until):
            self._hccl.is_settled.wait(POLL_SECONDS)

    def before_step(self) -> None:
        """Repeat a failed set-up if that is due, and switch if all members are ready."""
        if self._retry_at is not None:
            self._retry_if_due(self._retry_at)
        self._compare_progress(waits=False)
        self._sent = TRAFFIC.sent

    def _retry_if_due(self, retry_at: float) -> None:
        self._steps_since_failure += 1
        if self._steps_since_failure % RETRY_CHECK_STEPS:
            return
        is_due = time.monotonic() >= retry_at and not is_setup_blocked()
        if all(self._generation.all_gather(is_due, bool)):
            self._retry_at = None
            self._negotiate(0)

    def after_update(self) -> None:
        """Record the bytes that this rank has sent in the step."""
        if self._generation.transport.is_direct:
            self._rank_state.record(self._generation.plan, "reading", "hccl_bytes", float(TRAFFIC.sent - self._sent))

    @contextmanager
    def attach(self) -> Iterator[None]:
        """Serve the generation's transport, remember a failure of HCCL, and attribute errors after a peer's loss."""
        transport = self._generation.transport
        detached = transport.wait_for_direct
        transport.wait_for_direct = self.wait_for_direct
        try:
            yield
        except RuntimeError as error:
            if transport.is_direct and is_hardware_fault(error):
                self._raise_if_peer_lost(error)
            raise
        finally:
            transport.wait_for_direct = detached  # the engine keeps the transport, which would keep the generation
            if self._hccl is not None:
                HISTORY.failure = HISTORY.failure or self._hccl.failure

    def _raise_if_peer_lost(self, fault: RuntimeError) -> None:
        assert self._hccl is not None
        cause = self._hccl.error
        try:
            self._generation.group.poll()
        except PeerLost as error:
            cause = cause or error
        if cause is not None:
            why = str(fault).strip().partition("\n")[0]
            raise DeviceUnusable(Reason.of(Code.HCCL_DEVICE_UNUSABLE, cause=cause, why=why)) from None

    def _decide(self, size: int) -> None:
        """Choose the transport, and begin the set-up. Only conditions that all members share may skip the exchange."""
        if self._generation.group.size > 1 and self._rank_state.work.device == "npu":
            self._negotiate(size)

    def _negotiate(self, size: int) -> None:
        generation = self._generation
        listener = listen(self._rank_state.work.listen)
        with ExitStack() as cleanup:
            cleanup.enter_context(listener.socket)
            self._offers = generation.all_gather(_make_offer(generation, listener.address, size), Offer)
            HISTORY.failed_setups = max(offer.failed_setups for offer in self._offers)
            HISTORY.failure = next((offer.failure.reason for offer in self._offers if offer.failure.text), NOTHING)
            decision = choose_transport(self._offers)
            if not decision.is_direct:
                self._refuse(decision.why)
                return
            is_temporary = self._communicators is not None
            if is_temporary and not is_worth_waiting(self._offers):
                return
            synchronize_streams_only()  # two stages that wait for their devices would wait for each other
            meshes = [name_mesh(read_chip_family(), offer.node, offer.device) for offer in self._offers]
            generation.transport.meshes = meshes
            communicators = self._communicators or list_communicators(generation.plan, generation.group.rank, meshes)
            mesh = meshes[generation.group.rank]
            self._hccl = HcclGroup(
                generation.group, communicators, self._rank_state.page, self._rank_state.work.patience, mesh
            )
            self._hccl.start(generation.plan, [offer.address for offer in self._offers], listener)
            cleanup.pop_all()
        self._why = decision.why
        self._is_opening = True
        self._setup_seconds = 0.0
        self._compared_at = time.monotonic()

    def _compare_progress(self, *, waits: bool) -> bool:
        """Switch, or give up, together with all members. Return whether some member wants to wait longer."""
        hccl = self._hccl
        if hccl is None or not self._is_opening:
            return False
        is_settled = hccl.is_settled.is_set()
        error = NOTHING if hccl.error is None else Reason.from_error(hccl.error)
        if not is_settled:
            error = self._check_timeout()
        if error and (uid := self._rank_state.work.hccl.unlisted_uid) is not None:  # HCCL gives only a number
            error = Reason.all([error, Reason.of("hccl_no_account", uid=uid)])
        members = self._generation.all_gather(SetupProgress(is_settled, Why.of(error), waits), SetupProgress)
        failed = next((rank for rank, member in enumerate(members) if member.error.text), None)
        self._is_opening = failed is None and not all(member.is_open for member in members)
        if failed is not None:
            self._give_up(hccl, Reason.of("of_rank", rank=failed, why=members[failed].error.reason))
        elif not self._is_opening:
            self._switch(hccl)
        return self._is_opening and any(member.waits for member in members)

    def _switch(self, hccl: HcclGroup) -> None:
        HISTORY.failed_setups = 0
        transport = self._generation.transport
        transport.refusal = None
        transport.direct = hccl.create_communicators()
        unchecked = [offer.node for offer in self._offers if not offer.allows_stream_waits]
        transport.has_stream_waits = not unchecked
        text = Reason.of("transport_hccl", why=self._why)
        if unchecked and self._generation.plan.layout.tensor > 1:
            text = Reason.all([text, Reason.of("transport_host_waits", node=unchecked[0], command=COMMANDS["node"])])
        self._announce(text)

    def _check_timeout(self) -> Reason:
        """A step counts with at most `limits.step`, because a compilation may keep the set-up from the GIL."""
        step_timeout = self._rank_state.work.patience
        now = time.monotonic()
        self._setup_seconds += min(now - self._compared_at, step_timeout)
        self._compared_at = now
        timeout = SETUP_SHARE * step_timeout
        return Reason.of(Code.HCCL_SETUP_TIMEOUT, seconds=f"{timeout:g}") if self._setup_seconds > timeout else NOTHING

    def _give_up(self, hccl: HcclGroup, why: Reason) -> None:
        HISTORY.failed_setups += 1
        seconds = choose_retry_seconds(HISTORY.failed_setups)
        self._retry_at = time.monotonic() + seconds
        self._steps_since_failure = 0
        failure = Reason.of(Code.HCCL_SETUP_FAILED, why=why, count=HISTORY.failed_setups)
        self._refuse(Reason.all([failure, Reason.of("hccl_setup_retry", seconds=seconds)]))
        hccl.close()
        try:
            hccl.confirm_device()
        except DeviceUnusable as error:  # the code keeps the restarted job from HCCL
            raise DeviceUnusable(Reason.of(Code.HCCL_BROKEN, why=[why, Reason.from_error(error)])) from None

    def _refuse(self, why: Reason) -> None:
        self._generation.transport.refusal = why
        self._announce(Reason.of("transport_host", why=why))

    def _announce(self, text: Reason) -> None:
        """Add an event if the transport or its reason has changed. A handover's choice concerns only one copy."""
        if text == HISTORY.announced or self._communicators is not None:
            return
        HISTORY.announced = text
        if self._generation.group.rank == 0:
            log.info("Muster: %s", text)
            channel = self._rank_state.channel
            generation = self._generation.plan.generation
            channel.record(Record("transport", generation, self._rank_state.state.step, str(text), 0.0, text.parts))
            channel.flush()


def _make_offer(generation: Generation, address: str, size: int) -> Offer:
    work = generation.rank_state.work
    failure = Reason.of("hccl_failed_before") if work.has_hccl_failed else NOTHING
    return Offer(
        work.transport,
        address.rpartition(":")[0],
        os.environ.get(VISIBLE_VARIABLES["npu"], ""),
        work.hccl_scope,
        Why.of(decide_hccl(work.hccl).reason),
        Why.of(NOTHING if work.transport == "host" else _find_obstacle(work)),
        HISTORY.failed_setups,
        Why.of(HISTORY.failure or failure),
        is_setup_blocked(),
        address,
        size,
        {scope: Why.of(why) for scope, why in check_rank_count(work.hccl, generation.group.size).items()},
        allows_stream_waits(work.hccl),
    )


def _find_obstacle(work: Work) -> Reason:
    if is_simulated(os.environ):
        return Reason.of("transport_simulated")
    if work.npu < 1:
        return Reason.of("transport_needs_whole_npus")
    if not adds_like_host(np.dtype(np.float32)):
        return Reason.of(Code.TRANSPORT_OTHER_SUMS)
    if not addresses_views() or not probe_compute_stream():
        return Reason.of("transport_no_addresses")
    try:
        get_context()
    except HcclError as error:
        return Reason.from_error(error)
    return NOTHING


def _estimate_step_bytes(generation: Generation) -> int:
    """Return roughly how many bytes this rank would move through the host in a step."""
    rank_state = generation.rank_state
    groups = generation.groups
    gradients = rank_state.engine.gradient_layout
    reduced = 2 * np.float32().nbytes * gradients.size if len(groups.dp_group) > 1 else 0
    if len(groups.weight_group) == len(groups.tp_group) == 1 or rank_state.work.device != "npu":
        return reduced
    # Each micro-batch gathers the sharded weights. Its tensor-parallel sums have about the size of the weights too.
    weight_bytes = sum(rank_state.state.describe(name).nbytes for name in rank_state.state.weights)
    return reduced + 2 * weight_bytes * len(range(*groups.micro_batches))


@contextmanager
def open_whole_communicator(generation: Generation, size: int) -> Iterator[Communicator | None]:
    """Yield an HCCL communicator of all members of a temporary group, or None on all of them.

    `size` is as in `Transport.wait_for_direct`. The session closes the communicator with the group.
    """
    ranks = tuple(range(generation.group.size))
    switch = TransportSwitch(generation, [ranks])
    with switch.attach():
        switch.wait_for_direct(size)
        if not generation.transport.is_direct:
            yield None
            return
        yield generation.transport.get_communicator(ranks)
        generation.gather_headers()  # a member that left now would fail the others' exchanges
