"""Demo of fault tolerance and elastic scaling with bitwise-identical results.

A temporary local service trains the digits example on two ranks. One rank is killed, then the job is rescaled to three
ranks and to one. Its final weights must match those of a fault-free single-rank baseline.
"""

import os
import signal
import subprocess
import sys
import tempfile
import time
from datetime import datetime
from pathlib import Path

from rich.console import Console
from rich.table import Table

from api.client import Client, Generation, Job, read_spec
from service.settings import ROOT

KILL_AT = 50
GROW_AT = 100
SHRINK_AT = 170
PACE_MS = 20
TASKS = "4"
"""Logical CPUs of the cluster, oversubscribed so that three ranks fit on two cores."""

console = Console()


def muster(home: Path, *argv: str) -> None:
    """Run one command of the CLI, as a user would."""
    environment = os.environ | {"MUSTER_HOME": str(home), "PYTHONPATH": str(ROOT)}
    subprocess.run([sys.executable, "-m", "api.cli", *argv], env=environment, check=True)


def disturb(client: Client, job: str) -> Job:
    """Watch a job until it ends, killing one rank and rescaling twice."""
    done: set[str] = set()
    reason = ""
    for found in client.watch(job):
        if found["reason"] != reason:
            reason = found["reason"]
            console.print(f"  step {found['step']:>3}  {found['phase']:<10} {reason}", markup=False, highlight=False)
        if found["phase"] != "RUNNING" or found["replaying_from"] is not None:
            continue
        if found["step"] >= KILL_AT and "kill" not in done:
            done.add("kill")
            victim = client.rows(job, "ranks")[-1]
            console.print(f"  step {found['step']:>3}  [red]kill -9 {victim['pid']}[/] (rank {victim['rank']})")
            os.kill(victim["pid"], signal.SIGKILL)
        for name, at, before, ranks in (("grow", GROW_AT, None, 3), ("shrink", SHRINK_AT, 3, 1)):
            if found["step"] >= at and "kill" in done and name not in done and before in (None, found["ranks"]):
                done.add(name)
                console.print(f"  step {found['step']:>3}  [cyan]muster scale {job} {ranks}[/]")
                client.scale(job, ranks)
                break
    return found


def memberships(client: Client, job: str) -> list[int]:
    """Return the rank count of each generation that trained."""
    return [len(row["hosts"]) for row in client.rows(job, "generations") if row["live_at"] is not None]


def seconds(row: Generation) -> str:
    """Format a finished generation's startup and training time."""
    assert row["ended_at"] is not None
    live = row["live_at"] or row["ended_at"]
    return f"{between(row['planned_at'], live):.1f} + {between(live, row['ended_at']):.1f}"


def between(begin: str, end: str) -> float:
    """Return the seconds between two ISO timestamps."""
    return (datetime.fromisoformat(end) - datetime.fromisoformat(begin)).total_seconds()


def generations(client: Client, job: str) -> Table:
    """Tabulate a job's generations with their durations and causes."""
    table = Table(title="Generations", title_justify="left")
    for column in ("generation", "ranks", "steps", "startup + training (s)", "reason"):
        table.add_column(column)
    for row in client.rows(job, "generations"):
        steps = f"{row['from_step']} → {row['ended_step']}"
        table.add_row(str(row["number"]), str(len(row["hosts"])), steps, seconds(row), row["why"])
    return table


def epochs(client: Client, job: Job) -> str:
    """Format the number of completed epochs and the samples per epoch."""
    count = len(client.rows(job["id"], "epochs"))
    return f"{count} × {job['result']['samples'] // count} samples"


def outcome(client: Client, elastic: Job, baseline: Job) -> Table:
    """Tabulate the results of both jobs."""
    table = Table(title="Result", title_justify="left")
    ranks = ", ".join(str(count) for count in memberships(client, elastic["id"]))
    for column in ("", f"elastic: {ranks} ranks", "baseline: 1 rank"):
        table.add_column(column)
    both = (elastic, baseline)
    table.add_row("steps", *[str(job["result"]["steps"]) for job in both])
    table.add_row("accuracy", *[f"{job['result']['evaluation']['eval_accuracy']:.4f}" for job in both])
    table.add_row("epochs, each sample once", *[epochs(client, job) for job in both])
    table.add_row("sample ledger", *[job["result"]["ledger"][:32] + "…" for job in both])
    table.add_row("weights_sha256", *[f"[bold]{job['result']['weights_sha256'][:32]}…[/]" for job in both])
    return table


def run(home: Path) -> bool:
    """Run both jobs and return whether their weights and sample ledgers match."""
    muster(home, "up", "--cpus", TASKS)
    spec, code = read_spec(ROOT / "examples" / "digits")
    with Client.of_home(home) as client:
        console.print("\n[bold]digits, 2 ranks, with a rank failure and two rescales[/]")
        # Slow the job down so that it is still training when the third rank is ready. The result is unaffected.
        first = client.submit(spec | {"pace_ms": PACE_MS}, code)["id"]
        elastic = disturb(client, first)
        console.print("\n[bold]digits, 1 rank, baseline[/]")
        second = client.submit(spec | {"ranks": {"initial": 1, "min": 1, "max": 1}}, code)["id"]
        baseline = client.wait(second)
        for job in (elastic, baseline):
            if job["phase"] != "SUCCEEDED":
                console.print(f"job {job['id']} is {job['phase']}: {job['reason']}", markup=False)
                return False
        console.print(generations(client, first), outcome(client, elastic, baseline))
        if 3 not in memberships(client, first):
            console.print("[yellow]The machine is busy: the job was done before a third rank was ready.[/]")
    return bool(
        elastic["result"]["weights_sha256"] == baseline["result"]["weights_sha256"]
        and elastic["result"]["ledger"] == baseline["result"]["ledger"]
    )


def main() -> int:
    """Run the demo. Return exit code 0 if the results match."""
    began = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="muster-demo-") as folder:
        try:
            are_equal = run(Path(folder))
        finally:
            muster(Path(folder), "down")
    verdict = "[green]The weights are bitwise identical.[/]" if are_equal else "[red]THE RESULTS DIFFER.[/]"
    console.print(f"{verdict}   ({time.monotonic() - began:.0f} s)")
    return 0 if are_equal else 1


if __name__ == "__main__":
    sys.exit(main())
