"""A temporary Muster service for benchmarks, with its own ports and home directory."""

import compileall
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from api.client import Client
from service.settings import ROOT
from tests.migrations.releases import LATEST, RELEASE_0_4, RELEASE_0_5, extract_release
from workers.common.local_spec import read_spec

MLP = ROOT / "benchmarks" / "programs" / "mlp"
DIGITS = ROOT / "examples" / "digits"
INTERRUPTS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
"""Signals that abort a benchmark: Ctrl-C, `timeout` or `kill`, and a closed terminal."""
THIS_TREE = "this tree"
RELEASES = {"0.4.0": RELEASE_0_4, "0.5.0": RELEASE_0_5, "0.6.0": LATEST}
"""Commits by version, oldest first."""
LAST_RELEASE = list(RELEASES)[-1]
Json = Any


@dataclass(frozen=True, slots=True)
class Service:
    """A running Muster."""

    home: Path
    client: Client

    def submit(self, code: Path, **spec: Any) -> str:
        """Submit a program; return the job's id."""
        plain = {
            "name": "bench",
            "program": "program:build",
            "checkpoint": {"every_seconds": 0},
            "environment": environment_of(code),
        }
        job: str = self.client.submit(plain | spec, code)["id"]
        return job

    def finish(self, job: str) -> Json:
        """Wait for the job's success and return its last generation. RuntimeError when it fails."""
        ended = self.client.wait(job, 600)
        if ended["phase"] != "SUCCEEDED":
            raise RuntimeError(ended["reason"])
        return self.client.rows(job, "generations")[-1]

    def list_values(self, job: str, metric: str) -> list[float]:
        """Return a metric's finite values."""
        return [point["value"] for point in self.client.rows(job, "metrics", name=metric) if point["value"] is not None]


def environment_of(code: Path) -> dict[str, str]:
    """Return the environment that a program's job.yaml asks for; empty when it has none."""
    spec = read_spec(code) if (code / "job.yaml").exists() else {}
    # Compared releases lack that field, so all of them avoid oneDNN's reference convolution in the same way.
    limit = {"ONEDNN_MAX_CPU_ISA": "AVX2"} if "convolutions" in spec else {}
    return limit | dict(spec.get("environment", {}))


@contextmanager
def running(cpus: int, tree: Path = ROOT) -> Iterator[Service]:
    """Start a service from a source tree, and stop it on exit, error or interrupt."""
    with handle_interrupts(signal.default_int_handler), tempfile.TemporaryDirectory(prefix="muster-bench-") as folder:
        home = Path(folder)
        try:
            run_cli(home, "up", "--cpus", str(cpus), tree=tree)
            with Client.of_home(home) as client:
                yield Service(home, client)
        finally:
            with handle_interrupts(signal.SIG_IGN):  # a second Ctrl-C must not abort the shutdown
                run_cli(home, "down", tree=tree)


@contextmanager
def running_releases(commits: Mapping[str, str], cpus: int = 4) -> Iterator[dict[str, Service]]:
    """Start the service of THIS_TREE, and that of each named commit. Yield them by name."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="muster-release-")))
        trees = prepare_trees(commits, folder)
        yield {name: stack.enter_context(running(cpus, tree)) for name, tree in trees.items()}


def prepare_trees(commits: Mapping[str, str], folder: Path) -> dict[str, Path]:
    """Extract the named commits into a folder. Return THIS_TREE's root, and then theirs, by name."""
    trees = {THIS_TREE: ROOT} | {name: extract_release(commit, folder) for name, commit in commits.items()}
    for tree in trees.values():
        for package in ("service", "workers"):  # otherwise, the first job would wait for the compiler
            compileall.compile_dir(tree / package, quiet=2)
    return trees


def run_in_tree(tree: Path, script: str, *arguments: str) -> str:
    """Run a script that imports Muster from a source tree, and return its standard output."""
    command = [sys.executable, "-P", script, *arguments]
    environment = os.environ | {"PYTHONPATH": str(tree)}
    return subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True, check=True).stdout


@contextmanager
def handle_interrupts(do: Any) -> Iterator[None]:
    """Temporarily install a handler for interrupts that are not already ignored, as they are under nohup."""
    heeded = [number for number in INTERRUPTS if signal.getsignal(number) != signal.SIG_IGN]
    before = {number: signal.signal(number, do) for number in heeded}
    try:
        yield
    finally:
        for number, usual in before.items():
            signal.signal(number, usual)


def run_cli(home: Path, *words: str, tree: Path = ROOT) -> str:
    """Run a `muster` command, and return its standard output. Raises RuntimeError if it fails."""
    paths = os.pathsep.join(filter(None, [str(tree), os.environ.get("PYTHONPATH")]))  # CANN adds its packages
    environment = os.environ | {"MUSTER_HOME": str(home), "PYTHONPATH": paths}
    command = [sys.executable, "-P", "-m", "api.cli", *words]
    ended = subprocess.run(command, env=environment, check=False, capture_output=True, text=True)
    if ended.returncode:
        raise RuntimeError(f"muster {' '.join(words)} exited with code {ended.returncode}: {ended.stderr[-2000:]}")
    return ended.stdout
