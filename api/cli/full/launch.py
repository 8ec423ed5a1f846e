"""`muster launch`: runs one job on the nodes of a batch allocation. Node 0 is the head, and the others join it."""

import os
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Annotated

import typer

from api.cli import parsers
from api.cli.full.launch_node import UNFINISHED, Node, StopRequest
from api.cli.full.launch_record import check_command
from api.cli.full.node_options import Cpus, check_cpus, show_npu_warnings
from api.cli.shell import app, err, subcommand
from api.connection import NotReachable, drop_none
from service.install import rendezvous
from service.install.allocation import (
    OPTIONS,
    SLURM,
    choose_stop_time,
    count_allocated_cpus,
    detect_allocation,
    is_surplus_process,
)
from service.install.home import create_home
from service.install.secret_files import RAY_TOKEN
from service.settings import Settings, load_settings, read_token, write_private
from workers.common.messages.reason import Reason
from workers.common.storage.artifacts.hccl_records import JOINED_STORAGE
from workers.common.storage.config import find_root
from workers.common.storage.disks import replace_output_streams

HEAD_START_SECONDS = 600.0
HEAD_SILENCE_SECONDS = 120.0
OUTCOME_SECONDS = 20.0
"""How long a stopped worker waits for the head to stop too.

Slurm may kill all nodes as soon as one exits with an error, and `srun` exits with the highest code of all.
"""


@subcommand(app, "launch", context_settings={"allow_interspersed_args": False})
def launch(
    words: Annotated[
        list[str] | None,
        typer.Argument(metavar="COMMAND", help="such as finetune MODEL DATA; without it, the job continues unchecked"),
    ] = None,
    *,
    home: Annotated[Path, typer.Option(help="this job's directory, on a file system that all nodes share")],
    nnodes: Annotated[int | None, typer.Option(min=1, help="number of nodes (default: the platform's, or 1)")] = None,
    node_rank: Annotated[int | None, typer.Option(min=0, help="this node's index (default: the platform's)")] = None,
    master_addr: Annotated[
        str | None, typer.Option(help="address of node 0 (default: the platform's, or its host name)")
    ] = None,
    cpus: Cpus = None,
    time_limit: Annotated[
        float | None,
        typer.Option(parser=parsers.duration, metavar="DURATION", help="save and stop before this time has passed"),
    ] = None,
) -> None:
    """Run a job on every node of a Slurm, ModelArts or torchrun allocation. The same command continues it later."""
    from service.install.local_folder import creating_local_folder

    if sys.stdout is sys.__stdout__:  # the batch system's log may be on the same full disk as the home directory
        replace_output_streams()
    words = words or []
    check_command(words)
    check_cpus(cpus)
    if is_surplus_process(os.environ):
        err.print("note: the process of ASCEND_DEVICE_ID 0 runs this node, with all of its NPUs")
        return
    given = drop_none(**{OPTIONS.nodes: nnodes, OPTIONS.rank: node_rank, OPTIONS.head: master_addr})
    allocation = detect_allocation(os.environ, {flag: str(value) for flag, value in given.items()})
    cpus = count_allocated_cpus(os.environ) if cpus is None else cpus
    # Only the head watches the time limit, so that no node leaves before the job has saved.
    stop = StopRequest(None if allocation.rank else choose_stop_time(os.environ, time_limit, time.time()))
    home = home.resolve()
    _check_home(home)
    create_home(home)
    show_npu_warnings()
    folder = rendezvous.locate_rendezvous(home, allocation, words)
    with creating_local_folder() as local:
        node = Node(Settings(home=home, local=local, cpus=cpus, is_launched=True), allocation, folder, stop)
        if allocation.rank:
            raise typer.Exit(_run_worker(node))
        from api.cli.full.launch_head import run_head  # it imports the database libraries

        raise typer.Exit(run_head(node, words))


def _check_home(home: Path) -> None:
    """Raise ValueError if the directory belongs to a service, or if making it private would hide other files."""
    names = os.listdir(home) if home.is_dir() else []
    if "settings.json" in names and not load_settings(home).is_launched:
        raise ValueError(Reason.of("launch_home_foreign", folder=str(home)))
    has_other_files = bool(names) and rendezvous.FOLDER not in names  # every node creates that directory first
    if has_other_files and home.stat().st_mode & 0o077:
        raise ValueError(Reason.of("launch_home_shared", folder=str(home)))


def _run_worker(node: Node) -> int:
    """Run this node until the head ends or a signal arrives, and return the exit code."""
    head = rendezvous.HeadWatcher(node.rendezvous)
    with ExitStack() as stack:
        while (news := head.refresh()).exit_code is None and not node.stop.is_due:
            if head.silence > (HEAD_SILENCE_SECONDS if news.workers else HEAD_START_SECONDS):
                code = "launch_head_lost" if news.workers else "launch_head_missing"
                raise NotReachable(Reason.of(code, folder=str(node.settings.home), seconds=f"{head.silence:.0f}"))
            if news.ray_address and node.supervisor is None:
                stack.enter_context(node.supervising(_join_head(node, news.ray_address), "node"))
                err.print(f"node {node.allocation.rank}: joining {news.ray_address} (logs in {node.log.parent})")
            node.check_supervisor()
            time.sleep(rendezvous.POLL_SECONDS)
        node.stop_gracefully(unless=lambda: head.refresh().exit_code is not None)
    deadline = time.monotonic() + (OUTCOME_SECONDS if head.latest.workers else 0)
    while (news := head.refresh()).exit_code is None and not node.stop.is_urgent:
        is_outcome_due = news.is_stopping and head.silence < HEAD_SILENCE_SECONDS
        if time.monotonic() >= deadline and not is_outcome_due:
            break
        time.sleep(rendezvous.POLL_SECONDS)
    err.print(f"node {node.allocation.rank}: {news.outcome or 'stopped by a signal'}")
    if news.exit_code is not None:
        return news.exit_code
    return 0 if SLURM.nodes in os.environ else UNFINISHED  # under `srun`, any other code could mask the head's


def _join_head(node: Node, ray_address: str) -> Settings:
    """Make the local directory a home directory as `muster join` does, but with its logs in the shared one."""
    shared = node.settings.home
    local = node.settings.database_folder
    settings = node.settings.model_copy(update={"home": local, "ray_address": ray_address, "joined": shared.as_uri()})
    write_private(local / RAY_TOKEN, read_token(shared, "ray"))
    write_private(local / JOINED_STORAGE, find_root(shared))
    logs = node.settings.logs / f"node-{node.allocation.rank}"
    logs.mkdir(parents=True, exist_ok=True)
    settings.logs.symlink_to(logs)
    settings.save()
    return settings
