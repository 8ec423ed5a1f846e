"""The Protocol level: the control traffic of up to 1,024 members, and its CPU time."""

import multiprocessing
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor

from benchmarks.report import format_cell
from benchmarks.studies.output import print_row
from benchmarks.studies.rehearsal.scenario import Outcome, Scenario
from benchmarks.studies.rehearsal.tensors import DEEPSEEK_V3, Model
from workers.common.wire.protocol import Layout

SCENARIOS = (
    Scenario("weights 4", 8, Layout(weights=4), Model(), times_exchange=True),
    Scenario("weights 16", 256, Layout(weights=16), Model(), times_exchange=True),
    Scenario("weights 16", 1024, Layout(weights=16), Model()),
    Scenario("tensor 4, stages 8, optimizer 8", 1024, Layout(tensor=4, stages=8, optimizer=8), Model(parts=4)),
    Scenario("LoRA, tensor 2", 1024, Layout(tensor=2), Model(parts=2, lora=8)),
)
DEEPSEEK = Scenario("DeepSeek-V3, weights 16", 1024, Layout(weights=16), DEEPSEEK_V3)


def run_scenario(scenario: Scenario) -> Outcome:
    """Run a scenario in a new process, which may fork, and whose memory no other level inherits."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return pool.submit(_rehearse, scenario).result()


def _rehearse(scenario: Scenario) -> Outcome:
    from benchmarks.studies.rehearsal.member_job import rehearse  # it imports MindSpore

    return rehearse(scenario)


def measure(scenarios: Sequence[Scenario] = SCENARIOS) -> None:
    """Run the scenarios."""
    for scenario in scenarios:
        report_outcome(scenario, run_scenario(scenario))


def report_outcome(scenario: Scenario, outcome: Outcome) -> None:
    """Print a scenario's measurements. Raises RuntimeError if a result is wrong."""
    for phase, cost in outcome.costs.items():
        figures = map(format_cell, (1000 * cost.seconds, 1000 * cost.slowest_seconds, cost.traffic / 1e3))
        text = "{} ms (at most {})" if phase in ("failure", "end") else "{} ms (at most {}), {} kB"  # links are closed
        print_row(f"{scenario.name}: {phase}", text.format(*figures))
    resources = f"{outcome.connections} connections, {outcome.threads} threads, reports of {outcome.report_bytes} bytes"
    print_row(f"{scenario.name}: per rank", resources)
    print_row(f"{scenario.name}: manifest", f"{format_cell(outcome.manifest_bytes / 1e6)} MB")
    print_row(f"{scenario.name}: rendezvous, CPU ms per rank", 1000 * outcome.rendezvous_seconds)
    print_row(f"{scenario.name}: failure detection, CPU ms", 1000 * outcome.detection_seconds)
    if outcome.wrong:
        raise RuntimeError(f"{scenario.name}: wrong {', '.join(outcome.wrong)}")
