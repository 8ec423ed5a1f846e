"""A job of simulated members, driven through its phases as the controller would. It imports MindSpore, and forks."""

import gc
import math
import multiprocessing
import secrets
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import closing
from itertools import chain
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np

from benchmarks.studies.rehearsal.engine import TOKENS, Partition
from benchmarks.studies.rehearsal.members import RANKS_PER_NODE, REPEATS, Command, Reading, Readings, run_members
from benchmarks.studies.rehearsal.scenario import Cost, Outcome, Scenario
from benchmarks.studies.rehearsal.tensors import list_weights, place_weights
from workers.common.storage.checkpoints.lineage import Checkpoint, key, read_lineage
from workers.common.storage.retrying import open_job_storage
from workers.common.wire.fingerprints import Fingerprint
from workers.common.wire.protocol import Cadence, Member, Plan, Restore, Work, encode
from workers.numerics.digests import add_digests
from workers.numerics.grid import needs_grid
from workers.numerics.mesh import Mesh
from workers.numerics.sampling import split_rounds
from workers.numerics.state import sha256_of

JOB = "rehearsal"
STEPS = 3
MEMBERS_PER_PROCESS = 32
RANKS_PER_SLOWDOWN = 16
"""The members that share the cores without delaying each other's timers."""
PHASE_TIMEOUT_SECONDS = 1800


class MemberJob:
    """The processes of a job's members. The member that fails has its own, and so has its replacement."""

    def __init__(self, scenario: Scenario, folder: Path) -> None:
        self.scenario = scenario
        self.folder = folder
        shares = place_weights(scenario.model, scenario.layout)
        self.partitions = {at: Partition(share, Mesh(scenario.layout, at)) for at, share in enumerate(shares)}
        self.hosts = list(range(scenario.ranks))
        """By rank."""
        self.lost_rank = scenario.ranks // 2
        self._addresses: dict[int, str] = {}
        self._processes: dict[Connection, multiprocessing.process.BaseProcess] = {}
        self._generation = 0

    def start(self) -> None:
        """Start the members, and wait until they are ready."""
        ranks = [rank for rank in self.hosts if rank != self.lost_rank]
        count = max(math.ceil(len(ranks) / MEMBERS_PER_PROCESS), min(len(ranks), self.scenario.processes))
        gc.freeze()  # a collection would copy the pages that the processes share
        self._start_processes([[self.lost_rank], *(ranks[first::count] for first in range(count))])

    def _start_processes(self, groups: Sequence[Sequence[int]]) -> None:
        context = multiprocessing.get_context("fork")
        slowdown = math.ceil(self.scenario.ranks / RANKS_PER_SLOWDOWN)
        started = []
        for ranks in groups:
            ours, theirs = context.Pipe()
            inherited = [ours, *self._processes]
            arguments = [*map(self._create_work, ranks)], self.partitions, slowdown, theirs
            self._processes[ours] = context.Process(target=_run_child, args=(inherited, *arguments), daemon=True)
            self._processes[ours].start()
            theirs.close()
            started.append(ours)
        for addresses in _receive_all(started):
            self._addresses |= addresses
        self.read()

    def _create_work(self, rank: int) -> Work:
        layout = self.scenario.layout
        host = self.hosts[rank]
        return Work(
            job=JOB,
            host=host,
            code=str(self.folder),
            entry="",
            params={},
            seed=0,
            shards=self.scenario.micro_batch_count,
            shard_batch=1,
            steps=STEPS,
            epochs=None,
            threads=1,
            checkpoint=Cadence(0, 0.0),
            evaluate_every=0,
            pace_seconds=0.0,
            storage=str(self.folder),
            listen=f"127.0.2.{1 + host // RANKS_PER_NODE}",
            environment={},
            is_newcomer=host != rank,
            layout=layout,
            mesh_position=rank % layout.ranks,
            legacy_numerics=False,
            execution="blocks",
        )

    def plan_generation(self) -> bytes:
        """Return the plan of the next generation."""
        scenario = self.scenario
        layout = scenario.layout
        ranges = split_rounds(scenario.micro_batch_count, scenario.ranks // layout.network, layout.weights)
        members = tuple(
            Member(rank, host, self._addresses[host], *ranges[rank // layout.network])
            for rank, host in enumerate(self.hosts)
        )
        restore = None if self._generation else Restore(0)
        self._generation += 1
        topology: dict[str, Any] = {"layout": layout, "is_grid": needs_grid(len(members))}
        return encode(Plan(JOB, self._generation, 1, members, secrets.token_hex(32), restore, **topology))

    def advance(self, command: Command) -> Readings:
        """Let all members run until they pause again, and return their readings."""
        self._send(command)
        return self.read()

    def read(self) -> Readings:
        """Return the members' readings. Raises RuntimeError if one has failed."""
        parts: list[Readings] = self._send("read")
        members = [member for part in parts for member in part.members]
        if errors := Counter(member.error for member in members if member.error):
            raise RuntimeError("{1} members failed:\n{0}".format(*errors.most_common(1)[0]))
        return Readings(members, sum(part.seconds for part in parts), sum(part.threads for part in parts))

    def _send(self, command: Command) -> list[Any]:
        for control in self._processes:
            control.send(command)
        return list(_receive_all(list(self._processes)))

    def kill_member(self) -> None:
        """Send SIGKILL to one member."""
        self._kill(next(iter(self._processes)))

    def replace_member(self) -> None:
        """Start a member without a state, on a new host."""
        self.hosts[self.lost_rank] = self.scenario.ranks
        self._start_processes([[self.lost_rank]])

    def close(self) -> None:
        """End all members."""
        for process in self._processes.values():
            process.kill()
        for control in list(self._processes):
            self._kill(control)

    def _kill(self, control: Connection) -> None:
        process = self._processes.pop(control)
        process.kill()
        process.join()
        control.close()


def _run_child(inherited: Sequence[Connection], *arguments: Any) -> None:
    for control in inherited:  # otherwise a process would not notice that its parent has exited
        control.close()
    run_members(*arguments)


def _receive_all(controls: Sequence[Connection]) -> Iterator[Any]:
    for control in controls:
        if not control.poll(PHASE_TIMEOUT_SECONDS):
            raise TimeoutError("some members have not ended their phase")
        yield control.recv()


def rehearse(scenario: Scenario) -> Outcome:
    """Take a job through a failure to its end, and return its costs."""
    with (
        tempfile.TemporaryDirectory(prefix="muster-protocol-") as folder,
        closing(MemberJob(scenario, Path(folder))) as job,
    ):
        job.start()
        phases = dict(_run_phases(job))
        storage = open_job_storage(folder)
        [checkpoint] = read_lineage(storage, JOB)
        assert isinstance(checkpoint, Checkpoint), checkpoint
        manifest_bytes = storage.size(key(JOB, checkpoint.number))
        assert manifest_bytes is not None, "the manifest was just read"
        readings = [member for each in phases.values() for member in each.members]
        return Outcome(
            costs={name: _summarize(name, each) for name, each in phases.items()},
            rendezvous_seconds=median([member.rendezvous_seconds for member in phases["regroup"].members]),
            detection_seconds=_find_longest_chain(phases["failure"].members),
            connections=max(member.connections for member in readings),
            threads=math.ceil(phases["step"].threads / scenario.ranks),
            report_bytes=max(member.report_bytes for member in readings),
            manifest_bytes=manifest_bytes,
            wrong=[*_check_steps(job, readings), *_check_end(job, phases["end"].members, checkpoint)],
        )


def _run_phases(job: MemberJob) -> Iterator[tuple[str, Readings]]:
    def run(name: str, command: Command, state: str = "training") -> tuple[str, Readings]:
        readings = job.advance(command)
        sys.stderr.write(f"{job.scenario.name}: {name}: {_summarize(name, readings)}\n")
        for member in readings.members:
            if member.report.state != state:
                raise RuntimeError(f"{name}: host {member.host} is {member.report.state}: {member.report.lost}")
        return name, readings

    yield run("start", job.plan_generation())
    yield run("first step", "continue")
    yield run("step", "continue")
    if job.scenario.times_exchange:
        yield run("header exchange", "header exchange")
    yield run("heartbeat", "heartbeat")
    job.kill_member()
    yield run("failure", "continue", "parked")
    job.replace_member()
    yield run("regroup", job.plan_generation())
    yield run("step after the regroup", "continue")
    yield run("end", "continue", "finished")


def _summarize(phase: str, readings: Readings) -> Cost:
    repeats = REPEATS.get(phase, 1)
    members = readings.members
    traffic = max(max(member.sent, member.received) for member in members)
    slowest = max(member.seconds for member in members)
    return Cost(readings.seconds / len(members) / repeats, slowest / repeats, traffic / repeats)


def _find_longest_chain(members: Sequence[Reading]) -> float:
    """Return the most CPU time along a chain of members, each of which noticed that the previous one had left."""
    by_rank = {member.host: member for member in members}

    def measure_chain(member: Reading | None) -> Iterator[float]:
        while member is not None:
            yield member.seconds
            assert member.report.lost is not None, "a parked member has lost a peer"
            member = by_rank.get(member.report.lost.ranks[0])

    return max(sum(measure_chain(member)) for member in members)


def _check_steps(job: MemberJob, readings: Sequence[Reading]) -> Iterator[str]:
    """Yield the records that are missing, or do not count each gradient and each micro-batch exactly once."""
    digests = {name: digest for each in job.partitions.values() for name, digest in each.digests.items()}
    expected = {
        "gradient_norm": math.sqrt(len(digests)),
        "tokens": TOKENS * job.scenario.micro_batch_count,
        "fingerprint": add_digests(digests.values()),
    }
    found = set[tuple[int, str, float]]()
    for record in chain.from_iterable(member.records for member in readings):
        if record.kind == "fingerprint":
            found.add((record.step, record.kind, Fingerprint.from_text(record.name).gradients))
        elif record.name in expected:
            found.add((record.step, record.name, record.value))
    wanted = {(step, *item) for step in range(1, STEPS + 1) for item in expected.items()}
    yield from sorted({f"{name} of step {step}" for step, name, _ in found ^ wanted})


def _check_end(job: MemberJob, members: Sequence[Reading], checkpoint: Checkpoint) -> Iterator[str]:
    """Yield what is wrong with the members' results and the manifest."""
    weights = {each.name: np.ones([1] * len(each.shape), np.float32) for each in list_weights(job.scenario.model)}
    results = [member.report.result for member in members]
    outcomes = {(result.weights_sha256, result.ledger) for result in results if result is not None}
    if None in results or [digest for digest, _ in outcomes] != [sha256_of(weights)]:
        yield "result"
    names = {name for each in job.partitions.values() for name in each.state.names}
    if sorted(name for piece in checkpoint.manifest["pieces"] for name in piece["tensors"]) != sorted(names):
        yield "manifest"
