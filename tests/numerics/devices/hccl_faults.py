"""Seeded kills and rescales of a job that uses HCCL on an emulated node, with a minimal controller.

The ranks kill and measure themselves at the ordered moments; see tests/programs/elastic/orders.py.
"""

import json
import random
import secrets
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from itertools import cycle, islice
from pathlib import Path
from typing import Any

import psutil
from msgspec.structs import replace

from service.settings import ROOT
from tests.cann.node import Node, create_node
from tests.cann.passes import passing_doctor
from tests.cann.traces import read_trace
from tests.support.fork_servers import SERVERS
from workers.common.local_spec import read_spec
from workers.common.messages.reason import kinds_in
from workers.common.storage.checkpoints.lineage import seal
from workers.common.storage.folder import FolderStorage
from workers.common.wire.frames import send_frame
from workers.common.wire.protocol import Layout, Member, Plan, Restore, encode
from workers.host.process import RankProcess
from workers.local import LocalRun, run_local
from workers.numerics.sampling import split_rounds

Json = dict[str, Any]
PROGRAM = ROOT / "tests/programs/elastic"
LAYOUTS = Layout(), Layout(tensor=2), Layout(stages=2), Layout(optimizer=2), Layout(weights=2)
SETUP_MOMENTS = "initialization", "linking", "self-test"
TRANSFER_MOMENTS = "blocked transfer", "launched transfer", "state copy"
KILLS = (
    ("blocked transfer", ""),
    ("blocked transfer", "abort_fails"),
    ("setup", ""),
    ("launched transfer", ""),
    ("state copy", ""),
    ("any time", ""),
    ("blocked transfer", "abort_hangs"),
    ("setup", ""),
    ("any time", "abort_fails"),
)
"""The cycle of moments, each with the fault that one survivor's device has."""
STEPS_PER_KILL = 2
STEP_TIMEOUT_SECONDS = 20
CONNECT_TIMEOUT_SECONDS = 5
"""Replaces HCCL's 140 seconds, for which a set-up waits for a dead peer."""
TIMEOUT_SECONDS = 600


class Job(LocalRun):
    """Rank processes, and the plans that a controller would send them."""

    def __init__(self, folder: Path, node: Node, ranks: int, steps: int, **changes: Any) -> None:
        self.node = node
        self.orders = folder / "orders"
        self.orders.mkdir()
        self.generation = 0
        self._position: int | None = None
        spec = _create_spec(node, steps) | changes
        spec["params"] = changes.get("params", {}) | {"orders": str(self.orders)}
        super().__init__(spec, PROGRAM, ranks, folder / "scratch", SERVERS)
        self.layout = self.spec.layout.wire
        self.hosts = list(range(ranks))
        """The members' hosts in rank order."""

    def _start(self, host: int, layout: Layout, mesh_position: int) -> RankProcess:
        return super()._start(host, layout, mesh_position if self._position is None else self._position)

    def replace_rank(self, rank: int) -> None:
        """Start a process in the place of a member."""
        self._position = rank % self.layout.ranks
        self.hosts[rank] = self.add(self.layout)

    def wait(self, is_reached: Callable[[], object]) -> None:
        """Wait for a condition. Raise RuntimeError if a rank fails for another reason than an interrupted transfer."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not is_reached():
            for rank in self.ranks:
                failure = rank.report.failure
                if failure is not None and "hccl_device_unusable" not in kinds_in(failure.summary):
                    raise RuntimeError(f"{failure.summary}\n{failure.traceback}")
            has_ended = all(self.ranks[host].exit for host in self.hosts) and not is_reached()
            if has_ended or time.monotonic() > deadline:
                states = [(self.ranks[host].report.state, self.ranks[host].exit) for host in self.hosts]
                raise RuntimeError(f"the job hangs or has ended in generation {self.generation}: {states}")
            time.sleep(0.01)

    def wait_ready(self) -> None:
        """Wait until all members have built the program."""
        self.wait(lambda: all(self.ranks[host].report.address for host in self.hosts))

    def plan(
        self, order: Json, *, restores: bool = False, layout: Layout | None = None, parks: int | None = None
    ) -> None:
        """Begin a generation. The host `parks` is no member any more, but keeps its process."""
        self.wait_ready()
        self.generation += 1
        (self.orders / f"{self.generation}.json").write_text(json.dumps(order))
        restore = Restore(self._seal()) if restores else None
        plan = Plan("local", self.generation, 1, (), secrets.token_hex(32), restore)
        if layout not in (None, self.layout):
            plan = replace(plan, givers=self._list_members(), given_in=self.layout)
            self.layout = layout
        plan = replace(
            plan, members=self._list_members(), layout=self.layout, leaving=() if parks is None else (parks,)
        )
        if parks is not None:  # as for a rank whose host has started another process
            self._send(parks, replace(plan, members=(*plan.members, Member(len(self.hosts), parks, "", 0, 0))))
        for host in self.hosts:
            self._send(host, plan)

    def _seal(self) -> int:
        return seal(FolderStorage(self.scratch / "storage"), "local", self.generation, 0).number

    def _send(self, host: int, plan: Plan) -> None:
        with suppress(OSError):  # the victim is already dead
            send_frame(self.ranks[host].process.channel, encode(plan))

    def _list_members(self) -> tuple[Member, ...]:
        network = self.layout.network
        shares = split_rounds(
            self.spec.micro_batch_count, len(self.hosts) // network, 1, self.spec.accumulation_group_size
        )
        return tuple(
            Member(rank, host, self.ranks[host].report.address, *shares[rank // network])
            for rank, host in enumerate(self.hosts)
        )

    def read_log(self, kind: str, generation: int | None = None) -> list[Json]:
        """Return the ranks' entries of a kind, by default from all generations."""
        path = self.orders / "log.jsonl"
        entries = map(json.loads, path.read_text().split("\n")[:-1] if path.exists() else ())
        return [each for each in entries if each["kind"] == kind and generation in (None, each["generation"])]

    def hold(self, *, steps: int = 0, order: Json | None = None, **changes: Any) -> list[Json]:
        """Begin a generation that waits for the next plan after some steps, and return the members' entries."""
        self.plan({"hold_after": steps} | (order or {}), **changes)
        self.wait(lambda: len(self.read_log("hold", self.generation)) == len(self.hosts))
        return self.read_log("hold", self.generation)

    def finish(self, *, restores: bool = False) -> set[str]:
        """Train to the end, and return the members' hashes."""
        self.plan({}, restores=restores)
        self.wait(lambda: all(self.ranks[host].report.result for host in self.hosts))
        return {self.ranks[host].report.result.weights_sha256 for host in self.hosts}


def _create_spec(node: Node, steps: int) -> Json:
    limits = {"step": STEP_TIMEOUT_SECONDS}
    return read_spec(PROGRAM) | {"steps": steps, "environment": node.variables, "limits": limits}


@contextmanager
def open_job(
    ranks: int, steps: int, *, devices: int = 0, tracing: bool = False, is_checked: bool = False, **changes: Any
) -> Iterator[Job]:
    """Start a job on a new emulated node. Each process that it ever starts needs a device of its own."""
    with tempfile.TemporaryDirectory(prefix="muster-elastic-") as scratch:
        node = create_node(scratch, devices or ranks, tracing=tracing, connect_timeout_s=CONNECT_TIMEOUT_SECONDS)
        with passing_doctor(node) if is_checked else nullcontext():
            job = Job(Path(scratch), node, ranks, steps, **changes)
            try:
                yield job
            finally:
                job.end()


def train_undisturbed(job: Job) -> str:
    """Return the hash of the same job on one rank."""
    spec = _create_spec(job.node, job.spec.steps)
    return run_local(spec, PROGRAM, 1, job.scratch.with_name("undisturbed"), servers=SERVERS).result.weights_sha256


def run_kills(count: int, seed: int = 0, ranks: int = 4, layouts: Sequence[Layout] = LAYOUTS) -> dict[str, int]:
    """Kill `count` ranks of one job, spread over the layouts, and return counts of what has happened.

    `wrong_hashes` must be 0. A job that hangs or fails raises RuntimeError.
    """
    generator = random.Random(seed)
    counts: Counter[str] = Counter()
    steps = STEPS_PER_KILL * count + 2 * len(layouts)
    with open_job(ranks, steps, devices=ranks * (count + 1), is_checked=True, checkpoint={"every_steps": 3}) as job:
        restores = True
        for number, (moment, fault) in enumerate(islice(cycle(KILLS), count)):
            layout = layouts[number * len(layouts) // count]
            if layout != job.layout:
                job.hold(restores=restores)
                restores = False
            moment = generator.choice(SETUP_MOMENTS) if moment == "setup" else moment
            if layout != job.layout:
                job.hold(layout=layout)
            restores = _kill_and_replace(job, generator, moment, fault, counts, restores=restores)
        hashes = job.finish(restores=restores)
        # A victim's timer and its main thread may both log the kill before the process ends.
        victims = {(entry["generation"], entry["pid"]): entry["moment"] for entry in job.read_log("kill")}
        moments = Counter(victims.values())
        return {
            "kills": moments.total(),
            "kills_in_setup": sum(moments[name] for name in SETUP_MOMENTS),
            "kills_in_transfers": sum(moments[name] for name in TRANSFER_MOMENTS),
            **{name: counts[name] for name in ("survivors_continued", "survivors_replaced", "checkpoint_restarts")},
            "wrong_hashes": len(hashes - {train_undisturbed(job)}),
        }


def _kill_and_replace(
    job: Job, generator: random.Random, moment: str, fault: str, counts: Counter[str], *, restores: bool
) -> bool:
    """Run a generation in which a rank dies, and replace the lost ranks. Return whether the next one must restore."""
    job.wait_ready()
    members = [job.ranks[host] for host in job.hosts]
    joining = [rank for rank, member in enumerate(members) if not member.report.lived]
    victim = generator.choice(joining if moment == "state copy" and joining else range(len(members)))
    # In its replica or in the other one, the witness has transfers with the victim in every step.
    witness = victim ^ generator.choice([1, 2][: len(members) // 2])
    if fault:
        job.node.inject(fault, job.hosts[witness])
    order = {"victim": members[victim].report.pid, "moment": moment, "fraction": generator.random()}
    job.plan(
        order | {"witness": witness, "witness_page": str(members[witness].process.folder / "phase")}, restores=restores
    )

    def have_left() -> bool:
        recovered = {entry["pid"] for entry in job.read_log("recovered", job.generation)}
        return all(member.exit is not None or member.report.pid in recovered for member in members)

    job.wait(lambda: members[victim].exit is not None and have_left())
    job.node.repair()
    aborted = {entry["pid"] for entry in job.read_log("abort", job.generation)}
    lost = [rank for rank, member in enumerate(members) if member.exit is not None]
    counts["survivors_replaced"] += len(lost) - 1
    counts["survivors_continued"] += sum(each.report.pid in aborted and each.exit is None for each in members)
    return _replace_lost(job, lost, counts, restores=restores)


def _replace_lost(job: Job, lost: Sequence[int], counts: Counter[str], *, restores: bool) -> bool:
    members = [job.ranks[host] for host in job.hosts]
    holders = [rank for rank, member in enumerate(members) if member.report.lived and rank not in lost]
    has_state = len({rank % job.layout.ranks for rank in holders}) == job.layout.ranks
    is_still_restoring = restores and not any(member.report.lived for member in members)
    if not has_state and not is_still_restoring:
        counts["checkpoint_restarts"] += 1
        lost = range(len(members))
        for member in members:
            with suppress(psutil.NoSuchProcess):
                if member.exit is None:
                    psutil.Process(member.report.pid).kill()
        job.wait(lambda: all(member.exit for member in members))
    for rank in lost:
        job.replace_rank(rank)
    return not has_state


def run_rescales(count: int, layouts: Sequence[Layout] = LAYOUTS[1:]) -> dict[str, int]:
    """Rescale a job `count` times between three and two ranks, and return each resource's largest growth in a rank.

    Every tenth rescale is followed by a change to another layout and back. The baseline follows a round of those.
    """
    with open_job(3, 10**6, tracing=True, checkpoint={"every_seconds": 0}) as job:
        entries = job.hold(restores=True)
        _rescale_twice(job, layouts, entries)
        before = _measure(job, entries)
        first = job.generation
        others = cycle(layouts)
        for number in range(0, count, 2):
            _rescale_twice(job, list(islice(others, int(number % 10 == 0))), entries)
        after = _measure(job, entries)
        growth = {
            name: max(new[name] - old[name] for old, new in zip(before, after, strict=True)) for name in before[0]
        }
        return {
            "rescales": count + count % 2,
            "layout_changes": job.generation - first - count - count % 2,
            "generations_without_hccl": len({each["generation"] for each in entries if not each["is_direct"]}),
            **{f"added_{name}": value for name, value in growth.items()},
        }


def _rescale_twice(job: Job, layouts: Sequence[Layout], entries: list[Json]) -> None:
    """Remove the last rank, visit some layouts, and add that rank again."""
    parked = job.hosts.pop()
    entries += job.hold(parks=parked)
    for layout in layouts:
        entries += job.hold(layout=layout)
        entries += job.hold(layout=Layout())
    job.hosts.append(parked)
    entries += job.hold(steps=1, order={"measures": True})


def _measure(job: Job, entries: Sequence[Json]) -> list[dict[str, int]]:
    """Return the resources of each held member."""
    measured = []
    for host in job.hosts:
        process = psutil.Process(job.ranks[host].report.pid)
        resources = read_trace(job.node.home / f"emulator/traces/{process.pid}.jsonl").resources
        resources["device_bytes"] = resources.pop("memory")
        resources["tensor_bytes"] = [each for each in entries if each["pid"] == process.pid][-1]["tensor_bytes"]
        measured.append(resources | {"threads": process.num_threads(), "file_descriptors": process.num_fds()})
    return measured
