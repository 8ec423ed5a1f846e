"""Shared CLI infrastructure: command registration, job lookup, error handling and table output.

Exit codes: 0 success; 1 the followed job or local run failed or was cancelled, or a doctor check or drill failed; 2
usage error; 3 request rejected; 4 API unreachable.
"""

import functools
import json
import os
import sys
import zlib
from collections.abc import Callable, Iterable
from pathlib import Path
from tarfile import TarError
from typing import Annotated, Any, get_args
from zipfile import BadZipFile

import typer
from rich.console import Console
from rich.measure import Measurement

from api import responses
from api.cli.overview import GroupedCommands
from api.cli.render import format_api_error, list_jobs, table
from api.client import Client, MusterError, NotReachable
from api.credentials import HOME, find_credentials
from api.installation import IS_FULL, describe_version
from api.responses import TERMINAL_PHASES, Phase
from service.errors import ServiceError
from service.settings import Settings, load_settings
from workers.common.errors import WorkerError
from workers.common.jobfolder.bundle import BundleError
from workers.common.jobfolder.jobfile import MAX_NAME_CHARACTERS

app = typer.Typer(cls=GroupedCommands, no_args_is_help=True, pretty_exceptions_enable=False)
team_app = typer.Typer(no_args_is_help=True, help="Manage teams, their quotas and their members.")
app.add_typer(team_app, name="team")
# Output contains user text, in which "[/x]" and ":x:" must not be interpreted as markup.
out = Console(markup=False, emoji=False)
err = Console(markup=False, emoji=False, stderr=True)

Job = Annotated[str, typer.Argument(help="job id, or a unique job name or id prefix")]
Jobs = Annotated[list[str], typer.Argument(metavar="JOB...", help="job ids, or unique job names or id prefixes")]
Changes = Annotated[
    list[str] | None,
    typer.Option("--set", metavar="KEY=VALUE", help="override a field: steps=100, params.learning_rate=0.001"),
]
AsJson = Annotated[bool, typer.Option("--json", help="print JSON instead of a table")]
ACTIVE_PHASES = [phase for phase in get_args(Phase) if phase not in TERMINAL_PHASES]
REFUSED, UNREACHABLE, JOB_FAILED = 3, 4, 1
COMMAND_ALIASES = {"jobs": "ls", "cancel": "stop"}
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


def load_home_settings() -> Settings:
    """Return the home directory's settings. Raises NotReachable if Muster was never started there."""
    try:
        return load_settings(home())
    except FileNotFoundError as error:
        raise NotReachable(f"Muster is not running in {home()}; start it with `muster up`") from error


def read_hub_variables() -> dict[str, str]:
    """Return the operator's model hub setting, for commands that download without the service."""
    return load_settings(home()).hub_variables if os.path.exists(home() / "settings.json") else {}


def connect() -> Client:
    """Connect with the configured credentials, or else to the service of the home directory."""
    found = find_credentials(os.environ)
    if found is not None:
        return Client(*found)
    if not IS_FULL and not (home() / "settings.json").exists():
        raise NotReachable("no service is configured; run `muster login URL`, or set MUSTER_URL and MUSTER_TOKEN")
    return Client.of_home(home())


def command(function: Callable[..., None], **settings: Any) -> Callable[..., None]:
    """Register a command whose errors become a message and an exit code. `settings` are Click context settings."""
    guarded = _handle_errors(function)
    app.command(name=function.__name__.rstrip("_"), context_settings=settings)(guarded)
    if alias := COMMAND_ALIASES.get(function.__name__):
        app.command(name=alias, hidden=True)(guarded)
    return guarded


def subcommand(group: typer.Typer, name: str, **settings: Any) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Return a decorator that registers `muster GROUP NAME`, with the error handling of `command`."""
    return lambda function: group.command(name=name, **settings)(_handle_errors(function))


def _call_with_job_id(function: Callable[..., None], options: dict[str, Any]) -> None:
    """Run a command, and retry with the job's id if JOB turns out to be a name or an id prefix.

    The retry is safe because a command's first request fails for an unknown id. A full id costs no extra request.
    """
    try:
        function(**options)
    except MusterError as error:
        if error.status != 404 or "job" not in options or (job := _resolve_job(options["job"])) == options["job"]:
            raise
        function(**options | {"job": job})


def _resolve_job(reference: str) -> str:
    """Return the id of the job with this name or id prefix, or `reference` if none. Raises ValueError if ambiguous."""
    with connect() as client:
        candidates = client.jobs(text=reference[:MAX_NAME_CHARACTERS], limit=sys.maxsize)
    matches = [job for job in candidates if job["name"] == reference or job["id"].startswith(reference)]
    if not matches or any(job["id"] == reference for job in matches):
        return reference
    if len(matches) > 1:
        raise ValueError(f"{reference!r} matches {len(matches)} jobs: {list_jobs(matches)}; use the job id")
    return matches[0]["id"]


def find_jobs(client: Client, references: Iterable[str]) -> list[responses.Job]:
    """Return the distinct jobs with these ids, names or id prefixes. Raises an error if any reference matches none."""
    return list({job["id"]: job for job in (_find_job(client, reference) for reference in references)}.values())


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
            err.print(format_api_error(error.status, error.detail, error.errors), soft_wrap=True)
            is_rejected = True
    if is_rejected:
        raise typer.Exit(REFUSED)


def _handle_errors(function: Callable[..., None]) -> Callable[..., None]:

    @functools.wraps(function)
    def guarded(**options: Any) -> None:
        try:
            _call_with_job_id(function, options)
        except MusterError as error:
            err.print(format_api_error(error.status, error.detail, error.errors), soft_wrap=True)
            raise typer.Exit(REFUSED) from error
        except BrokenPipeError:
            os._exit(0)  # the reader closed the pipe, so the flush at a normal exit would fail too
        except OSError as error:
            text = f"{error.filename}: {error.strerror}" if error.filename else str(error)
            err.print(f"error: {text}", soft_wrap=True)
            raise typer.Exit(REFUSED) from error
        except EOFError as error:  # Click would print only "Aborted."
            err.print(f"error: the input ended unexpectedly{f': {error}' if error.args else ''}", soft_wrap=True)
            raise typer.Exit(REFUSED) from error
        except (BadZipFile, BundleError, ServiceError, TarError, ValueError, WorkerError, zlib.error) as error:
            err.print(f"error: {error}", soft_wrap=True)
            raise typer.Exit(REFUSED) from error
        except NotReachable as error:
            err.print(str(error), soft_wrap=True)
            raise typer.Exit(UNREACHABLE) from error

    return guarded


def show(rows: list[Any], columns: str, as_json: bool) -> None:
    """Print the given columns as a table, or all fields as JSON."""
    if as_json:
        print(json.dumps(rows, indent=2))
    else:
        made = table(rows, columns.split())
        # In a narrow terminal, wrap lines instead of truncating numbers.
        least = Measurement.get(out, out.options.update(max_width=MAX_TABLE_WIDTH), made).minimum
        made.width = least if least > out.width else None
        out.print(made, crop=False)
