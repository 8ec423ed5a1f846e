"""The CPU time that each of 1,024 ranks spends on a step's control messages.

The members of the rehearsal run a rank's own training loop as threads, over loopback connections. They have the
tensor names of Qwen3-30B-A3B, sharded with ZeRO-3 over 16 ranks. The passes and the optimizer are simulated, and no
gradient passes through the host, as with HCCL.
"""

import json
from collections.abc import Iterator
from pathlib import Path

from benchmarks.scoreboard.elasticity.jobs import create_result
from benchmarks.scoreboard.model import Request, Result
from benchmarks.service import Json, prepare_trees, run_in_tree

RANKS = 1024
SCRIPT = Path(__file__).with_name("control_steps.py")
REHEARSALS = ("benchmarks/studies/rehearsal", "benchmarks/rehearsing")
"""The rehearsal uses a rank's internals, so each tree runs its own. Release 0.5.0 has the second path."""


def measure(request: Request) -> Iterator[Result]:
    """Run two steps in each release, and compare the first step's records."""
    trees = prepare_trees({request.release: request.commit}, request.scratch)
    packages = {name: find_rehearsal(name, tree) for name, tree in trees.items()}
    runs = {name: run_steps(tree, packages[name]) for name, tree in trees.items()}
    ours, theirs = (run["records"] for run in runs.values())
    wrong = "" if ours and ours == theirs else f"the first step has the records {ours}, and in the release {theirs}"
    traffic = {f"most traffic of a rank, {name}, kB": run["bytes"] / 1000 for name, run in runs.items()}
    yield create_result("control", {name: [1000 * run["seconds"]] for name, run in runs.items()}, wrong, **traffic)


def find_rehearsal(name: str, tree: Path) -> str:
    """Return the package of a tree's rehearsal."""
    for path in REHEARSALS:
        if (tree / path / "member_job.py").exists():
            return path.replace("/", ".")
    raise FileNotFoundError(f"{name} has no rehearsal; compare the control row with release 0.5.0 or later")


def run_steps(tree: Path, package: str) -> Json:
    """Return the script's report for a tree."""
    return json.loads(run_in_tree(tree, str(SCRIPT), package, str(RANKS)).splitlines()[-1])
