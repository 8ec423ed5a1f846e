"""A step of an unmodified script with `--elastic`, beside the same script under msrun.

Both have two workers on two cores, and Muster runs as a service. The script's own callback times the steps, so they
include its data pipeline and its callbacks. The launchers alternate until their ratio is stable, and the final weights
must agree.

msrun has the faster of two settings. With AVX-512, most of its default step is oneDNN's reference convolution, which
limiting oneDNN to AVX2 avoids. The details give the time with each setting, and the ratio with random crops and flips,
with which the weights differ.
"""

import json
from collections.abc import Iterator, Mapping
from datetime import timedelta
from functools import partial
from pathlib import Path
from statistics import median

import numpy as np

from benchmarks.peers.msrun import run_with_retries
from benchmarks.recipe_jobs import CORES, confine_to_cores
from benchmarks.repeats import alternate, alternate_until_stable
from benchmarks.report import Json
from benchmarks.scoreboard.model import Request, Result
from benchmarks.scoreboard.rows import ROWS
from benchmarks.service import running
from service.settings import ROOT

SCRIPT = ROOT / "benchmarks" / "programs" / "elastic_script" / "train.py"
ROUNDS = range(4, 11)
AUGMENTED_ROUNDS = 3
SETTINGS = {"by default": {}, "with oneDNN limited to AVX2": {"ONEDNN_MAX_CPU_ISA": "AVX2"}}
WARM_UP_STEPS = 10
TOLERANCE = 1e-4
MSRUN_TIMEOUT = timedelta(minutes=10)


def run_muster(scratch: Path, *arguments: str) -> Json:
    """Return the script's report. The service does not run beside msrun."""
    report = scratch / "report.json"
    report.unlink(missing_ok=True)
    with running(cpus=CORES) as service:
        job = service.client.run(SCRIPT, "--out", str(report), *arguments, ranks=CORES, elastic=True)
        service.finish(job["id"])
    return dict(json.loads(report.read_bytes()))


def run_msrun(variables: Mapping[str, str], *arguments: str) -> Json:
    """Return the script's report."""
    return run_with_retries(str(SCRIPT), CORES, arguments, MSRUN_TIMEOUT, variables)


def find_step_seconds(report: Json) -> float:
    """Return the mean, which includes the end of an epoch."""
    return float(np.diff(report["times"][WARM_UP_STEPS:]).mean())


def measure_augmented_ratio(scratch: Path, variables: Mapping[str, str]) -> float:
    """Return Muster's median step time with random transforms, divided by msrun's."""
    arguments = "--augment", "--epochs=2"
    runs = {"Muster": partial(run_muster, scratch, *arguments), "msrun": partial(run_msrun, variables, *arguments)}
    ours, theirs = (median(map(find_step_seconds, reports)) for reports in alternate(runs, AUGMENTED_ROUNDS).values())
    return ours / theirs


def measure(request: Request) -> Iterator[Result]:
    """Select msrun's setting, and run the script under both launchers in turns."""
    confine_to_cores()
    trials = {name: find_step_seconds(run_msrun(variables, "--epochs=1")) for name, variables in SETTINGS.items()}
    best = SETTINGS[min(trials, key=trials.__getitem__)]
    runs = {"Muster": partial(run_muster, request.scratch), "msrun": partial(run_msrun, best)}
    ours, theirs = alternate_until_stable(runs, find_step_seconds, ROWS["elastic-step"].tolerance, ROUNDS).values()
    error = float(np.abs(np.subtract(ours[0]["weights"], theirs[0]["weights"])).max())
    wrong = "" if error <= TOLERANCE else f"a weight differs from msrun's by {error:.2g}"
    references = {"msrun": [*map(find_step_seconds, theirs)]}
    details = {"largest difference": error} | {f"msrun {name}, s": seconds for name, seconds in trials.items()}
    details["ratio with random crops and flips"] = measure_augmented_ratio(request.scratch, best)
    yield Result("elastic-step", [*map(find_step_seconds, ours)], references, wrong, details)
