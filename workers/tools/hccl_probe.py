"""The hook with which `muster doctor`'s program tests HCCL from within its ranks.

It uses only the job's parameters and log, so the doctor can run it on other machines too.
"""

import os
import signal
import sys
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import partial
from statistics import median

from msgspec.structs import replace

from workers.collectives.transport import Communicator, Exchange
from workers.common.messages.reason import parts_of
from workers.common.wire.devices import VISIBLE_VARIABLES
from workers.common.wire.hccl import CheckedScope, HcclRecord
from workers.compute.checks import exchanges
from workers.compute.transport.hccl import TRAFFIC
from workers.rank.generation import Generation
from workers.rank.hooks import PROGRAM_HOOKS, Hook
from workers.tools.hccl_reports import (
    DEGREES,
    DIRECT_STEPS,
    KillReport,
    OrderingReport,
    ProbeReport,
    RefusalReport,
    SpeedReport,
    StartReport,
    StepReport,
    Task,
    format_report,
)

SETUP_PACE_SECONDS = 1.0
IDLE_PACE_SECONDS = 4.0
"""The doctor repeats every step through the host, so the job trains slowly while it waits."""
POLL_SECONDS = 0.05
KILL_DELAY_SECONDS = 0.5
"""The time in which the other ranks begin their transfers."""


@dataclass(slots=True)
class ProbeState:
    """What a rank keeps from one generation to the next."""

    ranks: int
    tasks: deque[Task]
    has_stream_waits: bool
    timings: list[tuple[float, float]] = field(default_factory=list)
    """The seconds of each layer so far, through the host and with HCCL."""
    resumed_at: float | None = None
    """When the probe last returned to training."""


def install_probe(ranks: int, tasks: Sequence[Task]) -> None:
    """Add the probe to this rank's generations. The job's first `ranks` processes run the tasks together."""
    if not PROGRAM_HOOKS:  # a layout change builds the program again
        PROGRAM_HOOKS.append(partial(HcclProbe, ProbeState(ranks, deque(tasks), "abort" in tasks)))


def _print_report(report: ProbeReport) -> None:
    sys.stdout.write(format_report(report))
    sys.stdout.flush()


class HcclProbe(Hook):
    """Reports each step, and then continues the tasks or paces the job."""

    def __init__(self, state: ProbeState, generation: Generation) -> None:
        super().__init__(generation)
        self._state = state
        # The job then behaves as `transport: auto` will after a pass. With `hccl`, rescales would wait for the set-up.
        work = generation.rank_state.work
        passed = HcclRecord("", work.hccl.software, (), state.ranks, survives_abort=state.has_stream_waits)
        records: dict[CheckedScope, HcclRecord] = {"node": passed}
        self._work = replace(work, hccl_scope="cluster", hccl=replace(work.hccl, records=records, errors={}))
        generation.rank_state.work = self._work
        self._sent_bytes: int | None = None
        """HCCL's count when the probe last returned to training, if the generation used HCCL then."""
        self._direct_steps = 0
        if state.resumed_at is None:
            _print_report(StartReport(self._work.host, os.environ[VISIBLE_VARIABLES["npu"]], self._work.hccl))

    def after_step(self) -> None:
        """Report the step. Unless the job uses the host transport, also report a refusal and run any pending task."""
        transport = self._generation.transport
        step = self._report_step()
        if self._work.transport == "host":  # the job that the others are compared with
            self._state.resumed_at = time.monotonic()
            return
        if why := transport.refusal:
            _print_report(RefusalReport(step.host, step.generation, step.ranks, step.layout, str(why), parts_of(why)))
        if self._has_task():
            self._run_task()
            self._generation.gather_headers()  # a member that left now would fail the others' exchanges
        else:
            self._pace()
        self._sent_bytes = TRAFFIC.sent if transport.is_direct else None
        self._state.resumed_at = time.monotonic()

    def _report_step(self) -> StepReport:
        generation = self._generation
        plan = generation.plan
        pause_seconds = 0.0 if self._state.resumed_at is None else time.monotonic() - self._state.resumed_at
        sent_bytes = 0 if self._sent_bytes is None else TRAFFIC.sent - self._sent_bytes
        self._direct_steps += self._sent_bytes is not None
        degrees = {name: getattr(plan.layout, name) for name in DEGREES}
        report = StepReport(
            host=self._work.host,
            generation=plan.generation,
            step=self._rank_state.state.step,
            ranks=len(plan.members),
            nodes=len({member.address.rpartition(":")[0] for member in plan.members}),
            layout=", ".join(f"{name}={degree}" for name, degree in degrees.items() if degree > 1),
            weights_sha256=generation.hash_weights(),
            sent_bytes=sent_bytes,
            pause_seconds=pause_seconds,
            usage={} if self._sent_bytes is None else exchanges.measure_usage(),
        )
        _print_report(report)
        return report

    def _has_task(self) -> bool:
        """Return whether all members run a task now. A replacement has a higher host number, and has missed some."""
        hosts = [member.host for member in self._generation.plan.members]
        are_first_ranks = len(hosts) == self._state.ranks >= max(hosts)
        return bool(self._state.tasks) and are_first_ranks and self._direct_steps >= DIRECT_STEPS

    def _run_task(self) -> None:
        generation = self._generation
        group = generation.group
        memory = min(generation.all_gather(exchanges.measure_rank_memory(group.size), int))
        ring = exchanges.Ring(group.rank, group.size, memory)
        communicator = generation.transport.get_communicator(generation.groups.dp_group)
        match self._state.tasks[0]:
            case "ordering":
                wrong, moved = exchanges.check_ordering(ring, communicator)
                self._finish_task(OrderingReport(self._work.host, exchanges.ORDERING_TRANSFERS, wrong, moved))
            case "speed":
                self._time_layer(ring, communicator)
            case "abort" | "kill":
                is_queued = self._state.tasks.popleft() == "abort"
                with communicator.queueing_waits() if is_queued else nullcontext():
                    self._kill_last_rank(ring, communicator)

    def _finish_task(self, report: ProbeReport) -> None:
        self._state.tasks.popleft()
        _print_report(report)

    def _time_layer(self, ring: exchanges.Ring, direct: Communicator) -> None:
        """Time one layer per step, because all of them through the host would look like a hang.

        The host sends around the ring, because a large group lacks the connections for an all-to-all.
        """
        sent = ring.create_layer()
        received = ring.create_layer()

        def measure(start: Callable[..., Exchange], communicator: Communicator) -> float:
            self._generation.gather_headers()  # all ranks begin together
            return exchanges.time_exchange(partial(start, communicator, sent, received), received)

        timings = self._state.timings
        timings.append((measure(ring.start, self._generation.transport.host), measure(ring.start_all_to_all, direct)))
        if len(timings) >= ring.layers:
            seconds = map(median, zip(*timings, strict=True))
            layer_bytes = sum(array.nbytes for array in sent)
            self._finish_task(SpeedReport(self._work.host, len(timings), layer_bytes, ring.divisor == 1, *seconds))

    def _kill_last_rank(self, ring: exchanges.Ring, communicator: Communicator) -> None:
        """The last rank dies as soon as it has begun the first of two transfers, so its peers cannot complete both."""
        sent = ring.create_layer()
        received = ring.create_layer()
        self._generation.gather_headers()
        self._state.resumed_at = time.monotonic()
        if ring.rank == ring.size - 1:
            time.sleep(KILL_DELAY_SECONDS)
            _print_report(KillReport(self._work.host))
            ring.start_all_to_all(communicator, sent, received)
            os.kill(os.getpid(), signal.SIGKILL)
        ring.start_all_to_all(communicator, sent, received)
        ring.start_all_to_all(communicator, sent, received).wait()
        sent[0][...] = received[0]  # if the compute stream waits, its abort must discard this

    def _pace(self) -> None:
        """Wait before the next step, unless the doctor needs it or a newer plan has arrived."""
        generation = self._generation
        if generation.transport.is_direct and self._direct_steps < DIRECT_STEPS:
            return
        is_setting_up = not generation.transport.is_direct and generation.group.size > 1
        deadline = time.monotonic() + (SETUP_PACE_SECONDS if is_setting_up else IDLE_PACE_SECONDS)
        while time.monotonic() < deadline and self._rank_state.channel.newest_plan() <= generation.plan.generation:
            self._state.resumed_at = time.monotonic()
            generation.group.poll()
            time.sleep(POLL_SECONDS)
