"""What can who runs Muster do from a shell? Start and stop it, whole or in parts; look after what it keeps.

It must not speak about jobs.
"""

import json
import os
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path
from threading import Thread
from typing import Annotated, Any, get_args

import typer

from api.cli import addresses
from api.cli.render import jobs_that_wait
from api.cli.shell import (
    AWAY,
    JOB_FAILED,
    OPEN,
    AsJson,
    command,
    connect,
    err,
    home,
    installed,
    node_command,
    out,
    show,
    show_nodes,
)
from api.cli.starting import wait_until_ready
from api.client import Client, Job, MusterError, NodeWish, NotReachable
from service.clock import utc_now
from service.install import lifetime
from service.install.commands import Part, service_environment
from service.install.home import is_free, prepare
from service.settings import ROOT, Settings, load_settings
from workers.jobfolder.names import did_you_mean

MAX_ANSWER_SECONDS = 3.0
"""For which `down` asks an API that may hang."""
MAX_JOBS_COUNTED = 10_000
STATES = {True: "ok", False: "BAD", None: "-"}
"""What is shown of each thing that was looked at; None: it is not there, which is no fault."""
TEMPORARY = Path(tempfile.gettempdir())
Cpus = Annotated[float | None, typer.Option(help="CPUs of this machine that ranks may take (default: all)")]
Port = Annotated[int | None, typer.Option(min=0, max=65535, help="port of the API (default: a free one)")]
Database = Annotated[
    str | None,
    typer.Option(
        parser=addresses.database, help="a PostgreSQL, postgresql://... (default: SQLite files; '' for them again)"
    ),
]
Listen = Annotated[str | None, typer.Option(help="the address the API listens on (default: 127.0.0.1)")]
Names = Annotated[
    list[str] | None, typer.Option("--name", help="a name by which others call the API, as in their URL; repeatable")
]
Mlflow = Annotated[str | None, typer.Option(help="an MLflow server, for jobs that `track` there")]


@command
def up(
    cpus: Cpus = None,
    port: Port = None,
    database: Database = None,
    listen: Listen = None,
    name: Names = None,
    mlflow: Mlflow = None,
    foreground: Annotated[bool, typer.Option(help="stay in the foreground")] = False,
) -> None:
    """Start Muster on this machine. Options you leave out keep their last values."""
    folder = home()
    if lifetime.pid_of(folder) is not None:
        out.print(f"already up: {load_settings(folder).url}; options count at a start, after `muster down`")
        return
    if lifetime.is_serving(_known()):
        raise ValueError(f"`muster serve` is running in {folder}; stop it first, or set another MUSTER_HOME")
    port = _free_port(port, listen)
    wanted = _merge_settings(
        cpus=cpus, api_port=port, database=database, listen=listen, names=name, mlflow=mlflow, ray_address=""
    )
    settings = prepare(wanted)
    log = settings.logs / "supervisor.log"
    said = log.stat().st_size if log.exists() else 0
    if foreground:
        lifetime.note(folder, os.getpid())
        lifetime.become(folder)
    lifetime.start_detached(folder)
    wait_until_ready(settings, said)
    text = f"Muster is up: {settings.url}  (home {folder}, tokens in *.token, logs in logs/)"
    out.print(text, soft_wrap=True)


@command
def down() -> None:
    """Stop all of it; jobs go on from their newest checkpoints at the next `up`."""
    folder = home()
    pid = lifetime.pid_of(folder)
    if pid is None:
        out.print("not up")
        return
    jobs = _open_jobs(folder)
    if not lifetime.stop(pid):
        err.print(f"the supervisor (process {pid}) did not end", soft_wrap=True)
        raise typer.Exit(AWAY)
    out.print("down")
    if text := jobs_that_wait(jobs):
        err.print(text, soft_wrap=True)


def _open_jobs(folder: Path) -> list[Job] | None:
    """Return the jobs that have not ended; None when the API does not say."""
    found: list[list[Job]] = []

    def ask() -> None:
        with suppress(MusterError, NotReachable, ValueError), Client.of_home(folder) as client:
            found.append(client.jobs(phase=OPEN, limit=MAX_JOBS_COUNTED))

    asking = Thread(target=ask, daemon=True)
    asking.start()
    asking.join(MAX_ANSWER_SECONDS)
    return found[0] if found else None


@command
def configure(
    ray: Annotated[str, typer.Option(parser=addresses.ray, help="where Ray's head will be, HOST:PORT")],
    database: Annotated[str, typer.Option(parser=addresses.database, help="a PostgreSQL, postgresql://...")],
    port: Port = None,
    listen: Listen = None,
    name: Names = None,
    local: Annotated[Path, typer.Option(help="a folder on each node's own disk, for what ranks write")] = TEMPORARY,
    mlflow: Mlflow = None,
    force: Annotated[bool, typer.Option("--force", help="change the settings of a running installation")] = False,
) -> None:
    """Prepare a home folder that several machines share, each of which then runs `muster serve`."""
    wanted = _merge_settings(
        ray_address=ray, database=database, api_port=port, listen=listen, names=name, local=local, mlflow=mlflow
    )
    known = _known()
    # Names only: the database URL contains a password.
    changed = ", ".join(name for name, value in wanted if value != getattr(known, name))
    is_running = lifetime.pid_of(wanted.home) is not None or lifetime.is_serving(known)
    if changed and is_running and not force:
        raise ValueError(
            f"Muster is running in {wanted.home}, and this would change its settings: {changed}. "
            "Stop it first, set another MUSTER_HOME, or pass --force and restart all of its processes"
        )
    existed = (wanted.home / "settings.json").exists()
    settings = prepare(wanted)
    if changed and existed:
        err.print(f"changed: {changed}; each process reads the new settings when it starts", soft_wrap=True)
    out.print(str(settings.home / "settings.json"), soft_wrap=True)


@command
def serve(
    parts: Annotated[list[str], typer.Argument(help="some of: ray (its head), node, controller, api, tracker")],
    cpus: Cpus = None,
) -> None:
    """Run some parts on this machine, in the foreground, of a Muster that `configure` prepared."""
    there = get_args(Part)
    wrong = [part for part in parts if part not in there]
    if wrong:
        meant = did_you_mean(wrong[0], there)
        raise ValueError(f"{', '.join(wrong)}: no such part; {meant}there are {', '.join(there)}")
    if "controller" in parts and not {"ray", "node"} & set(parts):
        raise ValueError("a controller needs Ray on its machine; add node, with --cpus 0 if no rank shall be there")
    _check_cpus(cpus)
    if not (home() / "settings.json").exists():
        raise ValueError(f"{home()} has no settings.json; `muster configure` writes it")
    lifetime.become(home(), "--parts", *parts, *([] if cpus is None else ["--cpus", f"{cpus:g}"]))


Node = Annotated[str, typer.Argument(help="the node's name or id, or how its id begins; `muster nodes` lists them")]
Reason = Annotated[str, typer.Option(help="why; `muster nodes` shows it")]


@node_command
def drain(
    node: Node,
    deadline: Annotated[
        float | None,
        typer.Option(
            parser=addresses.duration,
            metavar="DURATION",
            help="time until the node is removed, in seconds or as 10m, 2h (default: no deadline)",
        ),
    ] = None,
    reason: Reason = "",
    as_json: AsJson = False,
) -> None:
    """Let every rank leave a node between two steps, and no new one come; no committed step is redone."""
    _wish(node, "drain", reason, deadline, as_json)


@node_command
def cordon(node: Node, reason: Reason = "", as_json: AsJson = False) -> None:
    """Let no new rank come to a node; those that are there stay."""
    _wish(node, "cordon", reason, None, as_json)


@node_command
def uncordon(node: Node, as_json: AsJson = False) -> None:
    """Let ranks come to a node again, also one that Muster quarantined."""
    _wish(node, "uncordon", "", None, as_json)


def _wish(node: str, what: NodeWish, reason: str, deadline: float | None, as_json: bool) -> None:
    with connect() as client:
        show_nodes(client.wish_node(node, what, reason, deadline), as_json)
        if not as_json:
            out.print("asked for; the table is from before, `muster nodes` shows the change within a second")


@command
def backup(
    target: Annotated[
        Path | None, typer.Argument(help="the archive to write (default: muster-DATE-TIME.tar.gz)")
    ] = None,
) -> None:
    """Copy jobs, events and metrics into one archive, while everything runs; checkpoints are in the storage."""
    from service.store.backup import back_up

    target = target or Path(f"muster-{utc_now():%Y%m%d-%H%M%S}.tar.gz")
    back_up(installed(), target)
    out.print(str(target), soft_wrap=True)


@command
def restore(source: Annotated[Path, typer.Argument(help="an archive of `muster backup`", exists=True)]) -> None:
    """Bring an archive back; Muster must be down."""
    from service.store import backup as store

    if lifetime.pid_of(home()) is not None:
        raise ValueError("Muster is up, and would go on with what it knows; `muster down` first")
    settings = installed()
    store.restore(settings, source)
    kept = max(settings.home.glob("before-*"), key=lambda path: path.stat().st_mtime, default=None)
    before = "" if settings.database or kept is None else f"; what was there before is in {kept}"
    out.print(f"jobs, events and metrics are those of {source}{before}", soft_wrap=True)


@command
def doctor(
    device: Annotated[
        str | None,
        typer.Option(help="try a device of this machine instead, cpu or npu: does it repeat its bits, do ranks agree?"),
    ] = None,
    operator: Annotated[list[str] | None, typer.Option(help="with --device, only this one; repeatable")] = None,
    python: Annotated[str, typer.Option(help="with --device, the Python to try it in, as a job's `python`")] = "",
) -> None:
    """Look for what may be wrong: tokens, disk, database, ports, and what each node sees."""
    if device is None:
        settings = installed()
        words, env = ["service", "doctor", "--home", str(settings.home)], service_environment(settings)
    elif device in ("cpu", "npu"):
        words, env = (
            ["workers.tools.device_check", device, python, *(operator or [])],
            os.environ | {"PYTHONPATH": str(ROOT)},
        )
        err.print("trying operators, copies and a job; for all operators this takes minutes")
    else:
        raise ValueError(f"--device {device}: ranks train on a cpu or an npu; give one of them")
    ended = subprocess.run([sys.executable, "-P", "-m", *words], env=env, capture_output=True, text=True, check=False)
    found = [json.loads(line) for line in ended.stdout.splitlines()]
    if ended.returncode != 0 and all(item["is_well"] is not False for item in found):
        found.append(
            {"name": "doctor", "is_well": False, "text": f"ended with {ended.returncode}: {ended.stderr[-300:]}"}
        )
    rows = [{"state": STATES[item["is_well"]], "what": item["name"], "text": item["text"]} for item in found]
    show(rows, "state what text", False)
    if any(item["is_well"] is False for item in found):
        raise typer.Exit(JOB_FAILED)


def _merge_settings(**given: Any) -> Settings:
    """Return the stored settings with the given options applied."""
    known = _known()
    changes = {field: value for field, value in given.items() if value is not None}
    # Validated anew: what a command line gives is a list, and settings hold tuples.
    settled = Settings.model_validate(known.model_dump() | changes | {"home": home()})
    _check_cpus(settled.cpus)
    return settled


def _check_cpus(cpus: float | None) -> None:
    """ValueError for what Ray cannot take as the CPUs of a machine."""
    if cpus is not None and (cpus < 0 or cpus != int(cpus)):
        raise ValueError(f"--cpus {cpus:g}: a machine has a whole number of CPUs for ranks; a rank may take half a one")


def _known() -> Settings:
    folder = home()
    return load_settings(folder) if (folder / "settings.json").exists() else Settings(home=folder)


def _free_port(wanted: int | None, listen: str | None) -> int | None:
    """Return the port to start with: None for the known one, 0 for another one. ValueError when a wanted one is taken.

    Only the machine on which the API will run can tell.
    """
    known = _known()
    address = listen or known.listen
    if wanted is None:
        return None if is_free(known.api_port, address) else 0
    if wanted and not is_free(wanted, address):
        raise ValueError(f"port {wanted} is taken; choose another one, or none for a free one")
    return wanted
