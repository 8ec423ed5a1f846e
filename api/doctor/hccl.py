"""The acceptance checks of HCCL: its start, stream waits, and the conditions in docs/decisions/communication.md.

They share one job, whose weights after all of them are compared with the host path's. A failed check ends that job,
and the next one starts another.

The check samples the smaller rank counts, because each takes a rescale and a setup. A protocol can work on 16 ranks and
fail on 12, so beside the powers of two, the sample has 3, three quarters of the ranks, and all but one. Other counts
rely on each generation's self-test, and on the fallback to the host.
"""

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field

from api.doctor import hccl_rules as rules
from api.doctor.errors import CheckFailed, CheckSkipped
from api.doctor.hccl_job import ProbedJob
from api.doctor.jobs import BUDGETS, Launcher, has_code
from workers.common.messages.codes import Code
from workers.common.messages.reason import NOTHING, Json, Reason
from workers.common.wire.hccl import HcclStatus
from workers.tools.hccl_reports import (
    DEGREES,
    KillReport,
    OrderingReport,
    RefusalReport,
    SpeedReport,
    StartReport,
    StepReport,
    Task,
)

MIN_MICRO_BATCHES = 4
MICRO_BATCH_SIZE = 32
MAX_STEPS = 5000
"""The doctor cancels the job. This ends it if the doctor is killed."""
TASKS: Mapping[str, Task] = {
    "hccl_ordering": "ordering",
    "hccl_speed": "speed",
    "hccl_abort": "abort",
    "hccl_kill": "kill",
}


@dataclass(frozen=True, slots=True)
class Target:
    """Where the checks run."""

    ranks: int
    """An even number, so that each layout can use all of them."""
    nodes: int = 1
    fields: Json = field(default_factory=dict)
    """The spec's fields that place the ranks there."""


@dataclass(slots=True)
class HcclFindings:
    """What the checks have learned so far, besides their results."""

    statuses: dict[str, HcclStatus] = field(default_factory=dict)
    """What the ranks' hosts knew, by machine."""
    covered_ranks: int = 0
    """The largest rank count on which the weights equal the host path's."""
    bandwidth: float = 0.0
    """The bytes per second that the slowest rank sent, to all its peers together, in an all-to-all of all ranks."""
    is_full_size: bool = False
    """Whether that all-to-all had a large model's tensors."""
    counts: tuple[int, ...] = ()
    """If HCCL refused some of the server's devices as a group, the only rank counts that a pass covers."""


class HcclChecks:
    """The checks, of which `names` will run in that order."""

    def __init__(self, launcher: Launcher, target: Target, names: Sequence[str], findings: HcclFindings) -> None:
        self._launcher = launcher
        self._target = target
        self._remaining = list(names)
        self._stack = ExitStack()
        self._job: ProbedJob | None = None
        self._can_start = True
        self._findings = findings
        self._recovery = NOTHING
        """How the survivors of the kill in `check_abort` have recovered, if that check has passed."""

    def run(self, name: str) -> str:
        """Run the next check, and return what it showed. Raises CheckFailed or CheckSkipped."""
        self._remaining = self._remaining[self._remaining.index(name) :]
        if not self._can_start:
            raise CheckSkipped(Reason.of("doctor_needs_start"))
        with ExitStack() as on_failure:
            on_failure.callback(self.close)
            try:
                text = CHECKS[name](self, self._job or self._start_job())
            except CheckFailed as error:
                error.log = error.log or (self._job.trial.collect_evidence() if self._job else "")
                raise
            except KeyboardInterrupt as error:
                if self._job:
                    self._job.trial.attach_evidence(error)
                raise
            except CheckSkipped:
                on_failure.pop_all()
                raise
            on_failure.pop_all()
        return text

    def close(self) -> None:
        """Cancel the shared job."""
        if job := self._job:
            self._job = None
            self._findings.statuses |= {start.status.machine: start.status for start in job.list_reports(StartReport)}
            job.trial.cancel()  # also after Ctrl-C, because the service may not be the doctor's own
        self._stack.close()

    def _build_fields(self, transport: str, tasks: Sequence[Task], steps: int) -> Json:
        ranks = self._target.ranks
        micro_batches = max(MIN_MICRO_BATCHES, ranks)
        samples = 2 * micro_batches * MICRO_BATCH_SIZE  # a rank without samples may have nothing to send
        return self._target.fields | {
            "transport": transport,
            "execution": "blocks",
            "conformance": "off",
            "steps": steps,
            "shards": micro_batches,
            "shard_batch": MICRO_BATCH_SIZE,
            "params": {"samples": samples, "probe": {"ranks": ranks, "tasks": tasks}},
            "limits": {"step": rules.STEP_TIMEOUT_SECONDS},
            "budgets": BUDGETS
            | {"RANK_CRASH": ranks if {"abort", "kill"} & {*tasks} else 0},  # the survivors may exit too
        }

    def _start_job(self) -> ProbedJob:
        """Start the shared job, and wait until it trains with HCCL."""
        ranks = self._target.ranks
        tasks = [TASKS[name] for name in self._remaining if name in TASKS]
        if "abort" in tasks and "kill" in tasks:  # the job has one kill
            tasks.remove("kill")
        fields = self._build_fields("auto", tasks, MAX_STEPS)
        self._can_start = False
        launch = self._launcher.launch("doctor_hccl", {"initial": ranks, "min": 1, "max": ranks}, **fields)
        job = ProbedJob(self._stack.enter_context(launch), ranks)
        self._job = job
        try:
            self._wait_for_all(job)
        except CheckFailed as error:
            for start in job.list_reports(StartReport):
                if start.status.unlisted_uid is not None:  # this says nothing about the node
                    raise CheckSkipped(Reason.of("hccl_no_account", uid=start.status.unlisted_uid)) from error
            if any(has_code(each.parts, [Code.TRANSPORT_OTHER_SUMS]) for each in job.list_reports(RefusalReport)):
                raise CheckSkipped(Reason.of(Code.TRANSPORT_OTHER_SUMS)) from error  # as on a 910A, which saturates
            raise
        self._can_start = True
        return job

    def _wait_for_all(self, job: ProbedJob, layout: str = "", after: int = 0) -> list[StepReport]:
        """Wait until all ranks train on the target's nodes, and return those steps."""
        steps = _wait_for_shape(job, self._target.ranks, layout, after)
        if steps[0].nodes != self._target.nodes:
            raise CheckSkipped(Reason.of("doctor_not_spread"))
        return steps

    def _rescale(self, job: ProbedJob, counts: Sequence[int], after: int) -> list[StepReport]:
        """Train on each of these rank counts, and then on all ranks. Return the steps of the latter."""
        for ranks in counts:
            job.trial.client.scale(job.trial.id, ranks)
            after = _wait_for_shape(job, ranks, after=after)[0].generation
        job.trial.client.scale(job.trial.id, self._target.ranks)
        return self._wait_for_all(job, after=after)

    def check_start(self, job: ProbedJob) -> str:
        """Open the communicators, and train with them."""
        devices = ", ".join(sorted(job.list_devices(job.list_reports(StepReport))))
        return Reason.of("doctor_hccl_started", names=devices)

    def check_ordering(self, job: ProbedJob) -> str:
        """Transfer among queued kernels, under allocator pressure."""
        return rules.check_ordering(job.wait_reports(OrderingReport, self._target.ranks))

    def check_speed(self, job: ProbedJob) -> str:
        """Send a large model's gradients with both transports."""
        reports = job.wait_reports(SpeedReport, self._target.ranks)
        self._findings.bandwidth = rules.measure_bandwidth(reports)
        self._findings.is_full_size = reports[0].is_full_size
        return rules.compare_speeds(reports)

    def check_abort(self, job: ProbedJob) -> str:
        """Let a rank die while the others' compute streams wait for it. Without this, HCCL is only slower."""
        try:
            recovery, exited = self._follow_kill(job)
        except CheckFailed as error:
            recovery = Reason.from_error(error)
            exited = True
        if exited:
            self.close()  # the other checks get a job without stream waits
            raise CheckSkipped(Reason.of("doctor_abort_failed", why=recovery))
        self._recovery = recovery
        return Reason.of("doctor_abort_passed")

    def check_kill(self, job: ProbedJob) -> str:
        """Let a rank die during a transfer, unless one has. The recovery from a stream wait includes this one."""
        return self._recovery or self._follow_kill(job)[0]

    def _follow_kill(self, job: ProbedJob) -> tuple[Reason, bool]:
        """Wait until all devices train with HCCL again. Return the result, and whether a survivor has exited."""
        [victim] = job.wait_reports(KillReport, 1)
        generation = max(step.generation for step in job.list_reports(StepReport) if step.host == victim.host)
        before = [step for step in job.list_reports(StepReport) if step.generation == generation]
        survivors = {step.host for step in before} - {victim.host}
        seconds = _wait_for_survivors(job, survivors, generation)
        rules.check_survivors(survivors, [], seconds)  # a blocked one would delay the next wait
        steps = self._wait_for_all(job, after=generation)
        devices = job.list_devices(before)
        if job.list_devices(steps) != devices:  # a spare device was free sooner
            steps = self._rescale(job, [1], steps[0].generation)
        if unused := sorted(devices - job.list_devices(steps)):
            raise CheckFailed(Reason.of("doctor_device_unused", names=", ".join(unused)))
        later = [step for step in job.list_reports(StepReport) if step.generation > generation]
        return rules.check_survivors(survivors, later, seconds), not survivors <= {step.host for step in later}

    def check_rescale(self, job: ProbedJob) -> str:
        """Scale down and up twice, through a sample of the smaller rank counts."""
        series = rules.plan_rescales(self._target.ranks)
        generations = [self._wait_for_all(job)]
        for counts in series:
            generations.append(self._rescale(job, counts, generations[-1][0].generation))
        steps = [step for step in job.list_reports(StepReport) if step.generation > generations[0][0].generation]
        seconds = rules.check_pauses(steps)
        rules.check_usage(generations)
        return Reason.of("doctor_rescale_passed", count=sum(map(len, series)) + len(series), seconds=f"{seconds:.1f}")

    def check_weights(self, job: ProbedJob) -> str:
        """Train in each layout, and then repeat all of the job's steps through the host."""
        self._train_layouts(job)
        steps = job.list_reports(StepReport)
        self.close()
        last = max(step.step for step in steps)
        ranks = self._target.ranks  # fewer ranks would take longer for each step
        with self._launcher.launch("doctor_host", ranks, **self._build_fields("host", [], last)) as trial:
            baseline = ProbedJob(trial, ranks)
            baseline.wait_until(lambda: last in _map_weights(baseline), "the result")
        result = rules.compare_weights(steps, _map_weights(baseline))
        self._findings.covered_ranks = ranks
        self._findings.counts = rules.limit_rank_counts(steps, job.list_reports(RefusalReport))
        return Reason.all([result, *_describe_refusals(job)])

    def _train_layouts(self, job: ProbedJob) -> None:
        """Train with HCCL in each layout: on all ranks, or on two if the server cannot connect the layout's groups."""
        refused = []
        for degree in DEGREES:
            job.trial.client.layout(job.trial.id, **{degree: 2})
            if not self._wait_for_all(job, f"{degree}=2")[0].usage:
                refused.append(degree)
        if refused:
            job.trial.client.scale(job.trial.id, 2)
        for degree in refused:
            job.trial.client.layout(job.trial.id, **{degree: 2})
            if not _wait_for_shape(job, 2, f"{degree}=2")[0].usage:
                raise CheckSkipped(Reason.all(_describe_refusals(job)))


CHECKS: Mapping[str, Callable[[HcclChecks, ProbedJob], str]] = {
    "hccl_start": HcclChecks.check_start,
    "hccl_ordering": HcclChecks.check_ordering,
    "hccl_speed": HcclChecks.check_speed,
    "hccl_abort": HcclChecks.check_abort,
    "hccl_kill": HcclChecks.check_kill,
    "hccl_rescale": HcclChecks.check_rescale,
    "hccl_weights": HcclChecks.check_weights,
}


def _wait_for_shape(job: ProbedJob, ranks: int, layout: str = "", after: int = 0) -> list[StepReport]:
    """See ProbedJob.wait_steps. With a communicator, every rank must have used it."""
    steps = job.wait_steps(ranks, layout, after)
    if steps[0].usage:
        rules.check_traffic(steps)
    return steps


def _describe_refusals(job: ProbedJob) -> list[Reason]:
    """Return the shapes that have trained through the host, with the first one's cause and the server's limits."""
    refusals = job.list_reports(RefusalReport)
    if not refusals:
        return []
    shapes = ", ".join(dict.fromkeys(map(rules.describe_shape, refusals)))
    refused = Reason.of("doctor_shapes_refused", shapes=shapes, why=rules.find_setup_error(refusals[0]))
    return [refused, *rules.list_server_limits(job.list_reports(StartReport))]


def _map_weights(job: ProbedJob) -> dict[int, str]:
    return {step.step: step.weights_sha256 for step in job.list_reports(StepReport)}


def _wait_for_survivors(job: ProbedJob, survivors: set[int], generation: int) -> float:
    """Return the seconds until each survivor of a generation has trained again or exited, or until the timeout."""
    began = time.monotonic()

    def have_recovered() -> bool:
        running = {rank["host"] for rank in job.trial.client.rows(job.trial.id, "ranks")}
        training = {step.host for step in job.list_reports(StepReport) if step.generation > generation}
        blocked = (survivors & running) - training
        return not blocked or time.monotonic() - began > rules.STEP_TIMEOUT_SECONDS

    job.wait_until(have_recovered, "the survivors")
    return time.monotonic() - began
