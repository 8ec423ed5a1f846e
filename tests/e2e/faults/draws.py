"""Seeded draws of features and faults, and the driver that injects a draw's faults into its job.

A draw has up to one fault in each third of the job. The program's gate holds the job near the step of each fault, so
a draw does not depend on how long ranks take to start.
"""

import random
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

import psutil

from api.responses import TERMINAL_PHASES
from service.settings import ROOT
from tests.support.e2e.jobs import Json, wait_step
from tests.support.eventually import eventually
from tests.support.servers.s3_server import FaultProxy, S3Server
from tests.support.service_fixture import Muster
from workers.common.local_spec import read_spec

PROGRAM = ROOT / "tests" / "programs" / "combined"
STEPS = 150
THIRD = 50
"""The step of a sweep's rung, and the evaluation interval."""
ROLLBACK_STEPS = 10
OUTAGE_STEPS = 22
"""The steps that a job must train during an outage. They include two restore points."""
FEATURES = {"audit": 0.55, "conformance": 0.55, "keep_best": 0.55, "keep_every": 0.55, "sweep": 0.3}
FEATURES |= {"fp16": 0.35, "mixture": 0.4}
"""The probability of each independent feature."""
ANOMALY_ACTIONS = ((), ("rollback",), ("rollback",), ("skip",), ("skip",))
BAD_STEPS = ((41, 95), (51, 99))
"""Among them are the steps after a restore point and after the rung. Few choices let draws share baselines."""
LEARNING_RATES = (0.02, 0.0001)
"""Those of a sweep's winner and loser."""
EXECUTIONS = ("graph", "graph", "graph", "graph", "blocks", "eager")
"""Graph mode has the cheapest steps."""
LAYOUTS = ("tensor", "stages", "optimizer", "weights")
CANDIDATES = 8
"""CI runs the cheapest of this many sets of draws. More would leave little variety."""


@dataclass(frozen=True)
class Fault:
    """What happens to a job at a step. With an outage, the change happens during it."""

    step: int
    change: str | None
    """`kill` or `rescale`."""
    outage: str | None
    """A fault of the S3 proxy."""


@dataclass(frozen=True)
class Draw:
    """A job's features and faults."""

    seed: int
    features: tuple[str, ...]
    execution: str
    bad_steps: tuple[int, ...]
    faults: tuple[Fault, ...]
    layout: str | None
    """The field of the layout that is 2. A job of two ranks then has one replica, so a kill needs a checkpoint."""

    @property
    def replica_ranks(self) -> int:
        return 2 if self.layout else 1

    @property
    def rank_counts(self) -> tuple[int, ...]:
        return (2, 4) if self.layout else (1, 2, 3)

    def build_plain_spec(self, learning_rate: float) -> Json:
        """Return the fields that determine the result."""
        params = {"nan_steps": self.bad_steps, "learning_rate": learning_rate, "mixture": "mixture" in self.features}
        params["parts"] = 2 if self.layout == "tensor" else 1
        spec = read_spec(PROGRAM) | {"steps": STEPS, "evaluate_every": THIRD, "execution": self.execution}
        if "rollback" in self.features:
            spec |= {"on_anomaly": "rollback", "anomaly": {"rollback_steps": ROLLBACK_STEPS, "loss_factor": 0}}
        if "skip" in self.features:
            spec |= {"on_anomaly": "skip", "anomaly": {"loss_factor": 10}}
        if "fp16" in self.features:
            spec["precision"] = {"compute": "fp16"}
        elif "skip" in self.features:  # in fp16, a spike would count as an overflow
            params |= {"nan_steps": self.bad_steps[:1], "spike_steps": self.bad_steps[1:]}
        return spec | {"params": params}

    def build_spec(self, gate: Path) -> Json:
        spec = self.build_plain_spec(LEARNING_RATES[0])
        if "keep_best" in self.features:
            spec["keep_best"] = {"metric": "eval_loss"}
        return spec | {
            "name": f"draw-{self.seed}",
            "labels": {"draw": str(self.seed)},
            "params": spec["params"] | {"gate": str(gate)},
            "ranks": {"initial": 2, "min": 1, "max": max(self.rank_counts)},
            "layout": {self.layout: 2} if self.layout else {},
            "resources": {"cpu": 0.25},
            "limits": {"step": 600},  # the gate must not look like a hang
            "scaling": {"patience": 3600},
            "checkpoint": {"every_steps": 20, "keep_every": 18 if "keep_every" in self.features else 0},
            "audit": 0.1 if "audit" in self.features else 0,
            "conformance": "on" if "conformance" in self.features else "off",
        }

    def list_storage_steps(self) -> list[int]:
        """Return the steps at which the job may wait for the store, as the storage guide lists them."""
        rung = [THIRD] if "sweep" in self.features else []
        rollbacks = self.bad_steps if "rollback" in self.features else ()
        return [*rollbacks, *rung, STEPS]


def make_draw(seed: int) -> Draw:
    rng = random.Random(seed)
    action = rng.choice(ANOMALY_ACTIONS)
    features = (*action, *(name for name, probability in FEATURES.items() if rng.random() < probability))
    bad_steps = rng.choice(BAD_STEPS) if action else ()
    starts = sorted(rng.sample(range(0, STEPS, THIRD), rng.choice((2, 2, 2, 3))))
    faults = tuple(draw_fault(rng, start, bad_steps, rolls_back="rollback" in features) for start in starts)
    layout = rng.choice(LAYOUTS) if rng.random() < 0.5 else None
    execution = rng.choice([each for each in EXECUTIONS if each != "graph" or layout != "weights"])
    return Draw(seed, features, execution, bad_steps, faults, layout)


def draw_fault(rng: random.Random, start: int, bad_steps: tuple[int, ...], *, rolls_back: bool) -> Fault:
    """Draw the fault of the third that begins at `start`. Most changes race with a bad step or an evaluation."""
    if rng.random() < 0.4:
        change = rng.choice((None, "kill", "rescale"))
        meets_evaluation = not rolls_back and start + THIRD < STEPS and rng.random() < 0.5
        return Fault(start + rng.randint(4, 12) + 28 * meets_evaluation, change, rng.choice(("down", "503", "stalled")))
    events = [step for step in (*bad_steps, THIRD, 2 * THIRD) if start + 1 < step <= start + THIRD + 1]
    step = rng.choice([start + rng.randint(4, 20), *(event - rng.randint(2, 6) for event in events)])
    return Fault(step, rng.choice(("kill", "rescale")), None)


def list_mechanisms(draw: Draw) -> set[str]:
    """Return the features and faults of a draw, and the features that meet an outage."""
    found = {*draw.features, *(fault.change for fault in draw.faults if fault.change)}
    if draw.layout:
        found.add("model parallelism")
    if any(fault.outage for fault in draw.faults):
        found |= {f"{name} in an outage" for name in draw.features if name in ("rollback", "keep_every")}
    return found


def count_extra_processes(draw: Draw) -> int:
    """Estimate the ranks and reference processes that a draw's features and faults start. Slower steps count as two."""
    changes = sum(fault.change is not None for fault in draw.faults)
    features = 5 * ("sweep" in draw.features) + 2 * ("conformance" in draw.features)
    return changes * draw.replica_ranks + features + 2 * (draw.execution != "graph")


def select_covering_seeds(seed: int, count: int) -> list[int]:
    """Return seeds, derived from `seed`, whose draws together have every mechanism and start few processes."""
    candidates = islice(generate_covering_seeds(seed, count), CANDIDATES)
    return min(candidates, key=lambda seeds: sum(count_extra_processes(make_draw(each)) for each in seeds))


def generate_covering_seeds(seed: int, count: int) -> Iterator[list[int]]:
    wanted = {*FEATURES, "rollback", "skip", "model parallelism", "kill", "rescale"}
    wanted |= {"rollback in an outage", "keep_every in an outage"}
    rng = random.Random(seed)
    while True:
        seeds = rng.sample(range(1_000_000), count)
        if wanted == set().union(*(list_mechanisms(make_draw(each)) for each in seeds)):
            yield seeds


class JobOutages(FaultProxy):
    """A proxy whose outages each affect one job's objects, so that concurrent draws can share a service."""

    def __init__(self, server: S3Server) -> None:
        super().__init__(server)
        self._outages: dict[str, tuple[str, threading.Event, threading.Event]] = {}

    @contextmanager
    def interrupt(self, job: str, fault: str) -> Iterator[threading.Event]:
        """Apply a fault to the job's requests. Yield an event that is set once a request has met it."""
        met = threading.Event()
        ended = threading.Event()
        self._outages[job] = (fault, met, ended)
        try:
            yield met
        finally:
            del self._outages[job]
            ended.set()

    def choose_fault(self, method: str, path: str, is_conditional: bool) -> str | None:
        for job, (fault, met, ended) in self._outages.copy().items():
            if job in path:
                met.set()
                if fault != "stalled":
                    return fault
                ended.wait()
        return self.fault


class Driver:
    """Runs one draw on a service."""

    def __init__(self, muster: Muster, proxy: JobOutages, draw: Draw, folder: Path) -> None:
        self._muster = muster
        self._client = muster.client
        self._proxy = proxy
        self._draw = draw
        self._gate = folder / "gate"
        self._rng = random.Random(draw.seed)
        self._ranks = 2
        self.sweep = ""
        self.job = ""
        """The job that gets the faults. In a sweep, it is the trial that should win."""

    def run(self) -> None:
        """Submit the job, inject the faults, and wait for its end. Raises AssertionError if an outage stops it."""
        self._move_gate(self._draw.faults[0].step)
        self._submit()
        try:
            for fault in self._draw.faults:
                self._inject(fault)
            self._move_gate(STEPS)
            self._client.wait(self.job, 600)
        except BaseException:
            self._cancel()  # it would slow down the other draws
            raise

    def _submit(self) -> None:
        spec = self._draw.build_spec(self._gate)
        if "sweep" not in self._draw.features:
            self.job = self._client.submit(spec, PROGRAM)["id"]
            return
        sweep = {"job": spec, "space": {"params.learning_rate": LEARNING_RATES}, "method": "halving", "rungs": 2}
        self.sweep = self._client.submit_sweep(sweep, PROGRAM)["id"]
        [self.job] = next(each["jobs"] for each in self._client.sweep(self.sweep)["trials"] if each["number"] == 0)

    def _cancel(self) -> None:
        self._move_gate(STEPS)
        if self.sweep:
            self._client.control_sweep(self.sweep, "cancel")
        elif self._client.job(self.job)["phase"] not in TERMINAL_PHASES:
            self._client.cancel(self.job)

    def _move_gate(self, step: int) -> None:
        staged = self._gate.with_suffix(".new")
        staged.write_text(str(step))
        staged.replace(self._gate)

    def _inject(self, fault: Fault) -> None:
        self._move_gate(fault.step)
        wait_step(self._muster, self.job, fault.step)
        ranks = self._wait_for_ranks()
        assert ranks, f"the job ended before {fault}"
        if fault.outage:
            self._train_through_outage(fault, ranks)
        else:
            self._move_gate(self._read_step() + 8)
            time.sleep(self._rng.uniform(0, 0.1))  # the change then meets a job at full speed, in any activity
            self._change_ranks(fault.change, ranks)
        self._wait_for_ranks()

    def _train_through_outage(self, fault: Fault, ranks: list[psutil.Process]) -> None:
        with self._proxy.interrupt(self.job, fault.outage) as met:
            first = self._read_step()
            storage_step = min(step for step in self._draw.list_storage_steps() if step >= first)
            last = min(first + OUTAGE_STEPS, storage_step - 2)
            self._move_gate(last)
            if (
                len(ranks) > self._draw.replica_ranks or fault.change != "kill"
            ):  # losing the only replica needs the store
                self._change_ranks(fault.change, ranks)
            while (step := self._read_step()) < last:
                assert self._passes(step), f"the job stopped at step {step}, in an outage that began at step {first}"
            if last == first + OUTAGE_STEPS:
                eventually(met.is_set, 20)

    def _passes(self, step: int) -> bool:
        with suppress(AssertionError):
            eventually(lambda: self._read_step() > step, 20)
        return self._read_step() > step

    def _change_ranks(self, change: str | None, ranks: list[psutil.Process]) -> None:
        if change == "kill":
            self._kill(self._rng.choice(ranks))
        elif change == "rescale":
            self._ranks = self._rng.choice([count for count in self._draw.rank_counts if count != self._ranks])
            self._client.scale(self.job, self._ranks)

    def _kill(self, rank: psutil.Process) -> None:
        with suppress(psutil.NoSuchProcess):  # the trial has just paused at its rung
            rank.kill()
        eventually(lambda: not rank.is_running(), 20)

    def _read_step(self) -> int:
        job = self._client.job(self.job)
        assert job["phase"] != "FAILED", job["reason"]
        return job["step"]

    def _wait_for_ranks(self) -> list[psutil.Process]:
        """Wait until the requested number of ranks train, and return them. A job that has succeeded has none."""
        ranks = []

        def has_settled() -> bool:
            job = self._client.job(self.job)
            assert job["phase"] not in ("FAILED", "CANCELLED"), job["reason"]
            rows = [row for row in self._client.rows(self.job, "ranks") if row["state"] == "training"]
            if job["phase"] == "RUNNING" and len(rows) == self._ranks:
                with suppress(psutil.NoSuchProcess):  # the row of a killed rank remains for a moment
                    ranks[:] = [psutil.Process(row["pid"]) for row in rows]
            return bool(ranks) or job["phase"] == "SUCCEEDED"

        eventually(has_settled, 100)
        return ranks
