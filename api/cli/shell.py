"""What do all commands of the shell share? Where a Muster is, how a refusal looks, how rows are printed.

Exit codes: 0 done, 1 the followed job or a local run failed, the job was cancelled, or a doctor or drill found a fault,
2 wrong usage, 3 the API refused, 4 it does not answer.
"""

import functools
import json
import os
import sys
from collections.abc import Callable
from importlib.metadata import version
from pathlib import Path
from tarfile import TarError
from typing import Annotated, Any

import typer
from rich.console import Console
from rich.measure import Measurement

from api import VERSION
from api.cli.render import list_jobs, node_row, refusal, table
from api.client import Client, MusterError, NotReachable
from service.control.spec.coercion import MAX_NAME_CHARACTERS
from service.control.state.phases import Phase
from service.errors import ServiceError
from service.settings import Settings, load_settings
from workers.jobfolder.bundle import BundleError

app = typer.Typer(no_args_is_help=True, help="Muster: elastic training for MindSpore on Ray.")
node_app = typer.Typer(no_args_is_help=True, help="Drain a node, keep new ranks away from it, or open it again.")
app.add_typer(node_app, name="node")
# What is printed comes from users: "[/x]" and ":x:" in it are no styles.
out = Console(markup=False, emoji=False)
err = Console(markup=False, emoji=False, stderr=True)

HOME = "MUSTER_HOME"
URL, TOKEN = "MUSTER_URL", "MUSTER_TOKEN"
"""Where a Muster is that runs elsewhere, and who one is there."""
Job = Annotated[str, typer.Argument(help="job id, or a unique job name or id prefix")]
Changes = Annotated[
    list[str] | None, typer.Option("--set", metavar="KEY=VALUE", help="change a field: steps=100, params.rate=0.1")
]
AsJson = Annotated[bool, typer.Option("--json", help="print JSON instead of a table")]
NODES = "name id is_alive closed total ranks"
"""What is shown of nodes."""
OPEN = [phase.value for phase in Phase if not phase.is_terminal]
"""The phases of jobs that have not ended."""
REFUSED, AWAY, JOB_FAILED = 3, 4, 1
COMMAND_ALIASES = {"jobs": "ls", "cancel": "stop"}
MAX_TABLE = 1000
"""No table is wider, in characters."""


def _version(is_asked: bool) -> None:
    if is_asked:
        under = ", ".join(f"{name} {version(name.lower())}" for name in ("MindSpore", "Ray"))
        print(f"muster {VERSION} ({under})")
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


def installed() -> Settings:
    """Return the settings of the home folder. NotReachable when nothing was ever up there."""
    try:
        return load_settings(home())
    except FileNotFoundError as error:
        raise NotReachable(f"nothing is up in {home()}; start it with `muster up`") from error


def connect() -> Client:
    """Connect to the Muster that MUSTER_URL names, or to that of the home folder. NotReachable when none is up."""
    url = os.environ.get(URL)
    if not url:
        return Client.of_home(home())
    if TOKEN not in os.environ:
        raise ValueError(f"{URL} is set, and {TOKEN} is not; it must hold the user's or the operator's token")
    return Client(url, os.environ[TOKEN])


def command(function: Callable[..., None], **settings: Any) -> Callable[..., None]:
    """Register a command whose refusals become one line and an exit code. `settings`: how its words are read."""
    guarded = _guarded(function)
    app.command(name=function.__name__.rstrip("_"), context_settings=settings)(guarded)
    if alias := COMMAND_ALIASES.get(function.__name__):
        app.command(name=alias, help=f"Alias of `muster {function.__name__}`.")(guarded)
    return guarded


def node_command(function: Callable[..., None]) -> Callable[..., None]:
    """Register a command about one node: `muster node COMMAND NODE`."""
    guarded = _guarded(function)
    node_app.command(name=function.__name__)(guarded)
    return guarded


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


def _guarded(function: Callable[..., None]) -> Callable[..., None]:

    @functools.wraps(function)
    def guarded(**options: Any) -> None:
        try:
            _call_with_job_id(function, options)
        except MusterError as error:
            err.print(refusal(error.status, error.detail, error.errors), soft_wrap=True)
            raise typer.Exit(REFUSED) from error
        except BrokenPipeError:
            os._exit(0)  # whoever read the output has seen enough, and Python's own flush would complain
        except OSError as error:
            text = f"{error.filename}: {error.strerror}" if error.filename else str(error)
            err.print(f"refused: {text}", soft_wrap=True)
            raise typer.Exit(REFUSED) from error
        except (BundleError, ServiceError, TarError, ValueError) as error:
            err.print(f"refused: {error}", soft_wrap=True)
            raise typer.Exit(REFUSED) from error
        except NotReachable as error:
            err.print(str(error), soft_wrap=True)
            raise typer.Exit(AWAY) from error

    return guarded


def show(rows: list[Any], columns: str, as_json: bool) -> None:
    """Print rows as a table of the named columns, or whole as JSON."""
    if as_json:
        print(json.dumps(rows, indent=2))
    else:
        made = table(rows, columns.split())
        # In a narrow terminal lines go on below, rather than that cells lose digits.
        least = Measurement.get(out, out.options.update(max_width=MAX_TABLE), made).minimum
        made.width = least if least > out.width else None
        out.print(made, crop=False)


def show_nodes(nodes: list[Any], as_json: bool) -> None:
    """Print nodes as a table, or whole as JSON."""
    show(nodes if as_json else [node_row(node) for node in nodes], NODES, as_json)
