"""The Protocol level: the control traffic of up to 1,024 members, and its CPU time."""

import multiprocessing
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, replace

from benchmarks.rehearsing.tensors import DEEPSEEK_V3, Model
from benchmarks.report import Report, format_cell
from workers.common.wire.protocol import Layout

MAX_STEP_BYTES = 1e6
MAX_STEP_SECONDS = 0.02
MAX_RENDEZVOUS_SECONDS = 0.1
MAX_DETECTION_SECONDS = 1.0


@dataclass(frozen=True)
class Scenario:
    """A job with at least two replicas."""

    text: str
    ranks: int
    layout: Layout
    model: Model
    exchange_goal: float = 0.0
    """The most CPU seconds per rank for one header exchange, if that is measured."""
    processes: int = 32
    """The processes among which the members are divided, unless they need more."""
    level: str = "protocol"
    """The section of the report, which can be run and recorded alone."""

    @property
    def name(self) -> str:
        """The rank count and the description."""
        return f"{self.ranks:,} ranks, {self.text}"

    @property
    def micro_batch_count(self) -> int:
        """One micro-batch for each rank, however many ranks share it."""
        return self.ranks


@dataclass(frozen=True)
class Cost:
    """The costs of a phase per rank."""

    seconds: float
    """The mean CPU time of all of a rank's threads."""
    slowest_seconds: float
    """The most CPU time of any training thread."""
    traffic: float
    """The most bytes that any rank has sent, or received."""


@dataclass(frozen=True)
class Outcome:
    """The measurements of a scenario. Sizes and counts are those of the rank with the most."""

    costs: dict[str, Cost]
    rendezvous_seconds: float
    detection_seconds: float
    connections: int
    threads: int
    report_bytes: int
    manifest_bytes: int
    wrong: list[str]
    """The results that differ from the expected ones."""


SCENARIOS = (
    Scenario("weights 4", 8, Layout(weights=4), Model(), exchange_goal=0.001),
    Scenario("weights 16", 256, Layout(weights=16), Model(), exchange_goal=0.002),
    Scenario("weights 16", 1024, Layout(weights=16), Model()),
    Scenario("tensor 4, stages 8, optimizer 8", 1024, Layout(tensor=4, stages=8, optimizer=8), Model(parts=4)),
    Scenario("LoRA, tensor 2", 1024, Layout(tensor=2), Model(parts=2, lora=8)),
)
DEEPSEEK = Scenario("DeepSeek-V3, weights 16", 1024, Layout(weights=16), DEEPSEEK_V3, level="deepseek")


def run_scenario(scenario: Scenario) -> Outcome:
    """Run a scenario in a new process, which may fork, and whose memory no other level inherits."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return pool.submit(_rehearse, scenario).result()


def _rehearse(scenario: Scenario) -> Outcome:
    from benchmarks.rehearsing.member_job import rehearse  # it imports MindSpore

    return rehearse(scenario)


def measure(report: Report) -> None:
    """Run the scenarios."""
    for scenario in SCENARIOS:
        add_outcome(report, scenario, run_scenario(scenario))


def measure_deepseek(report: Report, ranks: int = 256) -> None:
    """Run the scenario with DeepSeek-V3's tensors."""
    scenario = replace(DEEPSEEK, ranks=ranks)
    add_outcome(report, scenario, run_scenario(scenario))


def add_outcome(report: Report, scenario: Scenario, outcome: Outcome) -> None:
    """Add a scenario's measurements and goals to the report."""
    _add_rows(report, scenario, outcome)
    _add_goals(report, scenario, outcome)


def _add_rows(report: Report, scenario: Scenario, outcome: Outcome) -> None:
    for phase, cost in outcome.costs.items():
        figures = map(format_cell, (1000 * cost.seconds, 1000 * cost.slowest_seconds, cost.traffic / 1e3))
        text = "{} ms (at most {})" if phase in ("failure", "end") else "{} ms (at most {}), {} kB"  # links are closed
        report.row(scenario.level, f"{scenario.name}: {phase}", text.format(*figures))
    resources = f"{outcome.connections} connections, {outcome.threads} threads, reports of {outcome.report_bytes} bytes"
    report.row(scenario.level, f"{scenario.name}: per rank", resources)
    report.row(scenario.level, f"{scenario.name}: manifest", f"{format_cell(outcome.manifest_bytes / 1e6)} MB")


def _add_goals(report: Report, scenario: Scenario, outcome: Outcome) -> None:
    def limit(text: str, value: float, most: float, unit: float) -> None:
        report.goal(f"{scenario.name}: {text.format(f'{most / unit:g}')}", value / unit, value <= most)

    costs = outcome.costs
    wrong = ", ".join(outcome.wrong)
    report.goal(f"{scenario.name}: correct metrics, fingerprints, manifest and hash", wrong or "all", not wrong)
    limit("at most {} MB of control traffic per rank and step", costs["step"].traffic, MAX_STEP_BYTES, 1e6)
    if scenario.exchange_goal:
        exchange = costs["header exchange"].seconds
        limit("step header exchange at most {} ms of CPU per rank", exchange, scenario.exchange_goal, 1e-3)
    limit("at most {} ms of CPU per rank and step", costs["step"].seconds, MAX_STEP_SECONDS, 1e-3)
    limit("rendezvous at most {} ms of CPU per rank", outcome.rendezvous_seconds, MAX_RENDEZVOUS_SECONDS, 1e-3)
    limit("all ranks detect a failure within {} s", outcome.detection_seconds, MAX_DETECTION_SECONDS, 1)
