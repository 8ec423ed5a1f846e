"""Bitwise reproducibility of SmolLM2-135M-Instruct across parallelism configurations, kills and layout changes.

All 30 layers train for 8 steps of 2 × 16 tokens. Nothing is timed, so the machine need not be idle.
"""

import os
import signal
import sys
from pathlib import Path

from benchmarks.finetuning.workload import TIMEOUT, Batch, Workload, create_model_parser, prepare_workload
from benchmarks.report import Json, Report
from benchmarks.service import Service, running

BATCH = Batch(2, 16)
STEPS = 8
PARTS = 3
LAYOUTS = {
    "data parallel 2": (2, {}),
    "2 pipeline stages": (2, {"stages": 2}),
    "3 pipeline stages": (3, {"stages": 3}),
    "tensor parallel 3": (3, {"tensor": 3}),
    "ZeRO-1 on 2 ranks": (2, {"optimizer": 2}),
}
PACE_MS = 1500
"""Delay per micro-batch of the disturbed job, so that each fault arrives before the job ends."""


def compare_hashes(service: Service, workload: Workload, report: Report) -> None:
    """Compare the final weights of each configuration with those of one rank."""
    expected = read_hash(service, submit(service, workload, 1))

    def compare(name: str, job: str) -> None:
        found = read_hash(service, job)
        report.row(name, found[:8], expected[:8])
        report.goal(f"{name}: same weights as one rank", found[:8], found == expected)

    for name, (ranks, layout) in LAYOUTS.items():
        compare(name, submit(service, workload, ranks, layout=layout))
    compare("2 kills and 2 layout changes", run_disturbed(service, workload))


def submit(service: Service, workload: Workload, ranks: int, **spec: object) -> str:
    """Submit a job that trains only with exactly this number of ranks."""
    spec |= {"ranks": {"initial": ranks, "min": ranks}, "resources": {"cpu": 0.5}}
    return workload.submit(service, BATCH, parts=PARTS, steps=STEPS, **spec)


def read_hash(service: Service, job: str) -> str:
    """Wait for the job and return its weights hash."""
    service.finish(job)
    return service.client.job(job)["result"]["weights_sha256"]


def run_disturbed(service: Service, workload: Workload) -> str:
    """Kill a data-parallel rank, switch to a pipeline, kill a stage, and switch to tensor parallelism.

    The first replacement copies the state from its peer. The second one restores a checkpoint.
    """
    job = submit(service, workload, 2, pace_ms=PACE_MS, checkpoint={"every_seconds": 0, "every_steps": 4, "keep": 1})
    generation = wait_for_training(service, job, 0, {}, step=1)
    for layout, step in (({"stages": 2}, 5), ({"tensor": 2}, 0)):
        os.kill(service.client.rows(job, "ranks")[-1]["pid"], signal.SIGKILL)
        generation = wait_for_training(service, job, generation, {})
        service.client.layout(job, **layout)
        generation = wait_for_training(service, job, generation, layout, step)
    return job


def wait_for_training(service: Service, job: str, after: int, layout: Json, step: int = 0) -> int:
    """Wait until a generation later than `after` trains in `layout` and has reached `step`. Return its number."""
    for status in service.client.watch(job, TIMEOUT.total_seconds(), every=0.2):
        for row in service.client.rows(job, "generations")[-1:]:
            is_training = row["state"] == "LIVE" and row["number"] > after and row["from_step"] < STEPS
            if is_training and layout.items() <= (row["layout"] or {}).items() and status["step"] >= step:
                return row["number"]
    raise RuntimeError(f"the job ended before all faults were injected: {service.client.job(job)['reason']}")


def main() -> int:
    """Run all configurations."""
    options = create_model_parser(__doc__).parse_args()
    columns = ("configuration", "weights hash", "on one rank")
    report = Report("llm_hashes", columns, figures={"model": Path(options.model).name})
    with prepare_workload(options) as workload, running(2) as service:
        compare_hashes(service, workload, report)
    return report.end(options.check)


if __name__ == "__main__":
    sys.exit(main())
