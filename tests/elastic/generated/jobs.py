"""Elastic runs of a generated script on local ranks: undisturbed, or with a kill."""

import os
import signal
import threading
import time
from contextlib import contextmanager, suppress
from dataclasses import dataclass

from tests.elastic.generated.outputs import PRINTED, Outputs, parse_files, parse_printed, read_folder
from tests.elastic.generated.plain import ABSOLUTE, prepare_folder
from tests.elastic.runs import describe_job, read_files, read_final_weights
from tests.support.fork_servers import SERVERS
from workers.common.wire.activity import read_page
from workers.common.wire.reports import Result
from workers.host.process import kill_marked
from workers.local import LocalFailed, LocalRun

TIMEOUT_SECONDS = 600
POLL_SECONDS = 0.001
"""A step takes a few milliseconds."""


@dataclass(frozen=True)
class Job:
    result: Result
    weights: dict
    outputs: Outputs


def run_undisturbed(script, folder):
    """Train on one rank. Raises LocalFailed."""
    with start_ranks(script, folder, 1) as run:
        train_to_end(run, 1, [0])
    return read_job(run, folder)


def run_killed(script, folder, kill, step):
    """Train with one rank per worker, and kill the victims once rank 0 has reached a step. Raises LocalFailed."""
    with start_ranks(script, folder, script.workers, checkpoint={"every_steps": kill.checkpoint_steps}) as run:
        run.send_plan(1)
        kill_at_step(run, kill.victims, step)
        survivors = [host for host in range(script.workers) if host not in kill.victims]
        if survivors and run.wait_all(("parked", "finished"), 1, survivors) == "finished":
            return read_job(run, folder)
        hosts = list(survivors)
        if kill.is_replaced:
            hosts.append(run.add())
            run.wait_all(("ready",), hosts=hosts[-1:])
        train_to_end(run, 2, hosts, restores=not survivors)
    return read_job(run, folder)


@contextmanager
def start_ranks(script, folder, ranks, **fields):
    """Yield a run whose ranks are ready. The tests' environment would turn `conformance: auto` off."""
    job = describe_job(f"--output {folder / ABSOLUTE}", script.workers, conformance="on", **fields)
    run = LocalRun(job, prepare_folder(script, folder), ranks, folder, SERVERS)
    watchdog = threading.Timer(TIMEOUT_SECONDS, kill_marked, [run.mark], {"below": run.scratch})
    watchdog.start()
    try:
        run.wait_all(("ready",))
        yield run
    except LocalFailed as error:
        if watchdog.finished.is_set():
            raise LocalFailed(f"the job did not end in {TIMEOUT_SECONDS} s") from error
        raise
    finally:
        watchdog.cancel()
        run.end()


def train_to_end(run, generation, hosts, *, restores=False):
    run.send_plan(generation, hosts, restores=restores)
    while run.wait_all(("finished", "parked"), generation, hosts) == "parked":
        generation += 1
        run.send_plan(generation, hosts)


def kill_at_step(run, victims, step):
    """The signal comes from outside, so it may interrupt a step or a callback, and the script needs no callback."""
    first = run.ranks[0]
    while read_page(first.process.folder / "phase")[1] < step:
        if any(rank.exit or rank.report.failure or rank.report.result for rank in run.ranks):
            run.wait_all(("finished",), 1)  # raises the failure, unless a callback has stopped the training
            return
        time.sleep(POLL_SECONDS)
    for host in victims:
        with suppress(ProcessLookupError):
            os.killpg(run.ranks[host].process.pid, signal.SIGKILL)
    for host in victims:
        run.ranks[host].process.wait()


def read_job(run, folder):
    results = [rank.report.result for rank in run.ranks if rank.report.result]
    if len(hashes := {result.weights_sha256 for result in results}) != 1:
        raise LocalFailed(f"the ranks ended with different weights: {sorted(hashes)}")
    outputs = parse_files(read_files(folder) | read_folder(folder / ABSOLUTE, f"{ABSOLUTE}/"))
    printed = "\n".join((rank.process.folder / "output.log").read_text(errors="replace") for rank in run.ranks)
    return Job(results[-1], read_final_weights(folder), outputs | {PRINTED: parse_printed(printed)})
