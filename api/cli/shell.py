"""Shared CLI infrastructure: command registration, job lookup, error handling and table output.

Exit codes: 0 success; 1 the followed job or local run failed or was cancelled, or a doctor check or drill failed; 2
usage error; 3 request rejected; 4 API unreachable; 75 `muster launch` needs another allocation to continue its job.
"""

import functools
import json
import math
import os
import sys
import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from pathlib import Path
from tarfile import TarError
from typing import Annotated, Any, NoReturn, get_args
from zipfile import BadZipFile

import typer
from rich.console import Console
from rich.measure import Measurement

from api import responses
from api.cli.overview import CompactCommand, CompactGroup, GroupedCommands
from api.cli.render import format_api_error, list_jobs, table
from api.client import Client, MusterError, NotReachable
from api.credentials import HOME, find_credentials
from api.installation import IS_FULL, describe_version
from api.responses import TERMINAL_PHASES, Phase
from service.errors import ServiceError
from service.presence import is_launch_home, is_launched_here, refuse_launch_home
from service.settings import Settings, load_settings
from workers.common.errors import WorkerError
from workers.common.jobfolder.jobfile import MAX_NAME_CHARACTERS
from workers.common.messages.reason import Reason

Command = Callable[..., None]
app = typer.Typer(cls=GroupedCommands, no_args_is_help=True, pretty_exceptions_enable=False)
# Output contains user text, in which "[/x]" and ":x:" must not be interpreted as markup.
out = Console(markup=False, emoji=False, soft_wrap=True)
err = Console(markup=False, emoji=False, soft_wrap=True, stderr=True)
_clients = ExitStack()
"""The connections of the running command."""

Job = Annotated[str, typer.Argument(help="job id, or a unique job name or id prefix")]
Jobs = Annotated[list[str], typer.Argument(metavar="JOB...", help="job ids, or unique job names or id prefixes")]
Changes = Annotated[
    list[str] | None,
    typer.Option("--set", metavar="KEY=VALUE", help="override a field: steps=100, params.learning_rate=0.001"),
]
AsJson = Annotated[bool, typer.Option("--json", help="print JSON instead of a table")]
ACTIVE_PHASES = [phase for phase in get_args(Phase) if phase not in TERMINAL_PHASES]
REFUSED = 3
UNREACHABLE = 4
JOB_FAILED = 1
MAX_TABLE_WIDTH = 1000


def _version(is_asked: bool) -> None:
    if is_asked:
        print(describe_version())
        raise typer.Exit


@app.callback()
def options(
    is_asked: Annotated[
        bool, typer.Option("--version", callback=_version, is_eager=True, help="print the version")
    ] = False,
) -> None:
    """Muster: elastic training for MindSpore on Ray."""


def home() -> Path:
    """Return the home folder: MUSTER_HOME, or .muster in the user's home."""
    return Path(os.environ.get(HOME) or Path.home() / ".muster").resolve()


def load_home_settings(*, allows_launch: bool = False) -> Settings:
    """Return the home directory's settings. Raises NotReachable if Muster was never started there."""
    if not allows_launch:
        refuse_launch_home(home())
    try:
        return load_settings(home())
    except FileNotFoundError as error:
        raise NotReachable(f"Muster is not running in {home()}; start it with `muster up`") from error


def read_hub_variables() -> dict[str, str]:
    """Return the operator's model hub setting, for commands that download without the service."""
    return load_settings(home()).hub_variables if os.path.exists(home() / "settings.json") else {}


def connect() -> Client:
    """Connect with the configured credentials, or else to the service of the home directory, until the command ends."""
    credentials = find_credentials(os.environ)
    if credentials is not None:
        return _clients.enter_context(Client(*credentials))
    if not IS_FULL and not (home() / "settings.json").exists():
        raise NotReachable("no service is configured; run `muster login URL`, or set MUSTER_URL and MUSTER_TOKEN")
    if IS_FULL and is_launch_home(home()) and not is_launched_here(home()):
        return _clients.enter_context(SavedStateClient(*_serve_saved_state()))
    return _clients.enter_context(Client.of_home(home()))


class SavedStateClient(Client):
    """A client for the saved state of `muster launch`, in which no job advances. It refuses to wait for one."""

    def watch(self, job: str, limit: float | None = None, every: float = math.inf) -> Iterator[responses.Job]:
        """Yield as `Client.watch` does, but raise ValueError if no running service can advance the job."""
        for status in super().watch(job, limit, every):
            yield status
            require_live_service(self, status)


def require_live_service(client: Client, job: responses.Job) -> None:
    """Raise ValueError if a wait for this job would never end, because it runs only in an allocation."""
    if isinstance(client, SavedStateClient) and job["phase"] not in TERMINAL_PHASES:
        raise ValueError(Reason.of("launch_job_waits", job=job["id"], folder=str(home())))


@functools.cache
def _serve_saved_state() -> tuple[str, str]:
    """Serve what `muster launch` has saved until the command ends, and return the URL and a token."""
    from api.rest.saved_state import serving_saved_state  # the light client lacks it

    url, token, saved_at = _clients.enter_context(serving_saved_state(home()))
    _clients.callback(_serve_saved_state.cache_clear)
    err.print(f"note: `muster launch` saved this state at {saved_at.astimezone():%F %T}; jobs run only in allocations")
    return url, token


def add_group(name: str, description: str) -> typer.Typer:
    """Register the command group `muster NAME`."""
    group = typer.Typer(cls=CompactGroup, no_args_is_help=True, help=description)
    app.add_typer(group, name=name)
    return group


def subcommand(group: typer.Typer, name: str, **settings: Any) -> Callable[[Command], Command]:
    """Return a decorator that registers `muster GROUP NAME`, whose errors become a message and an exit code.

    To keep an earlier name as an alias, register the function again with `hidden=True`.
    """

    def register(function: Command) -> Command:
        group.command(name, cls=CompactCommand, **settings)(_handle_errors(function))
        return function

    return register


def command(function: Command) -> Command:
    """Register a top-level command under its function's name."""
    return subcommand(app, function.__name__)(function)


def _call_with_job_id(function: Command, options: dict[str, Any]) -> None:
    """Run a command, and retry with the job's id if JOB turns out to be a name or an id prefix.

    The retry is safe because a command's first request fails for an unknown id. A full id costs no extra request.
    """
    try:
        function(**options)
    except MusterError as error:
        if error.status != 404 or "job" not in options:
            raise
        job = _resolve_job(options["job"])
        if job == options["job"]:
            raise
        function(**options | {"job": job})


def match_jobs(reference: str) -> list[responses.Job]:
    """Return the jobs with this name or id prefix."""
    candidates = connect().jobs(text=reference[:MAX_NAME_CHARACTERS], limit=sys.maxsize)
    return [job for job in candidates if job["name"] == reference or job["id"].startswith(reference)]


def _resolve_job(reference: str) -> str:
    """Return the id of the job with this name or id prefix, or `reference` if none. Raises ValueError if ambiguous."""
    matches = match_jobs(reference)
    if not matches or any(job["id"] == reference for job in matches):
        return reference
    if len(matches) > 1:
        raise ValueError(f"{reference!r} matches {len(matches)} jobs: {list_jobs(matches)}; use the job id")
    return matches[0]["id"]


def find_jobs(client: Client, references: Iterable[str]) -> list[responses.Job]:
    """Return the distinct jobs with these ids, names or id prefixes. Raises an error if any reference matches none."""
    jobs = [_find_job(client, reference) for reference in references]
    return list({job["id"]: job for job in jobs}.values())


def _find_job(client: Client, reference: str) -> responses.Job:
    if not reference:  # an unset shell variable would be a prefix of every id
        raise ValueError("JOB is empty; give a job's id or name")
    try:
        return client.job(reference)
    except MusterError as error:
        if error.status != 404:
            raise
    return client.job(_resolve_job(reference))


def apply_to_jobs(jobs: Iterable[responses.Job], act: Callable[[str], str]) -> None:
    """Print the line that `act` returns for each job id. A rejection sets the exit code, and the rest still run."""
    is_rejected = False
    for job in jobs:
        try:
            print(act(job["id"]), flush=True)
        except MusterError as error:
            err.print(format_api_error(error.status, error.detail, error.errors))
            is_rejected = True
    if is_rejected:
        raise typer.Exit(REFUSED)


def _handle_errors(function: Command) -> Command:

    @functools.wraps(function)
    def guarded(**options: Any) -> None:
        try:
            with _clients:
                _call_with_job_id(function, options)
        except MusterError as error:
            fail(format_api_error(error.status, error.detail, error.errors))
        except BrokenPipeError:
            os._exit(0)  # the reader closed the pipe, so the flush at a normal exit would fail too
        except OSError as error:
            fail(f"error: {error.filename}: {error.strerror}" if error.filename else f"error: {error}")
        except EOFError as error:  # Click would print only "Aborted."
            detail = f": {error}" if error.args else ""
            fail(f"error: the input ended unexpectedly{detail}")
        except (BadZipFile, ServiceError, TarError, ValueError, WorkerError, zlib.error) as error:
            fail(f"error: {error}")
        except NotReachable as error:
            fail(str(error), UNREACHABLE)

    return guarded


def fail(text: str, code: int = REFUSED) -> NoReturn:
    """End the command with a message and an exit code."""
    err.print(text)
    raise typer.Exit(code)


def suggest(text: str) -> None:
    """Name the commands that usually follow. This goes to stderr, because scripts read ids and paths from stdout."""
    err.print(f"next: {text}", highlight=False)


def print_json(value: Any) -> None:
    """Print the output of --json."""
    print(json.dumps(value, indent=2))


def show(
    rows: list[Any], columns: str | list[str], as_json: bool = False, format_row: Callable[[Any], Any] = dict
) -> None:
    """Print the given columns of the formatted rows as a table, or the rows as they are as JSON."""
    if as_json:
        print_json(rows)
    else:
        rendered = table([format_row(row) for row in rows], columns.split() if isinstance(columns, str) else columns)
        # In a narrow terminal, wrap lines instead of truncating numbers.
        min_width = Measurement.get(out, out.options.update(max_width=MAX_TABLE_WIDTH), rendered).minimum
        rendered.width = min_width if min_width > out.width else None
        out.print(rendered, crop=False)
