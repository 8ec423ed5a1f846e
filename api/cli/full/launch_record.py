"""The command of `muster launch`: its submission, and a record of its words and files for later allocations."""

import hashlib
import json
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from difflib import SequenceMatcher
from pathlib import Path
from typing import Any

import typer

from api.cli.shell import app
from api.credentials import TOKEN, URL
from service.install.commands import build_python_path
from service.settings import Settings, read_token, write_private
from workers.common import entry_points
from workers.common.jobfolder.data_files import open_sources, parse_data_field
from workers.common.jobfolder.jobfile import read_spec, spec_from_command
from workers.common.jobfolder.packing import walk_folder
from workers.common.messages.reason import Reason, abridge

FILE = "launch.json"
SUCCESSORS = ("clone", "branch")
"""The commands that may follow a job that has ended, in its home directory."""
COMMANDS = ("finetune", "pretrain", "run", "submit", *SUCCESSORS)
CODE_SUFFIXES = (".py", ".yaml", ".yml")
"""A code folder's other files are not compared, since it often holds the batch system's logs."""
MAX_HASHED_BYTES = 256 << 20
"""Larger files are compared by size."""


@dataclass(frozen=True, slots=True)
class Record:
    """A job, the command that submitted it, and the digests of that command's files by path."""

    job: str
    words: list[str]
    files: dict[str, str]


def load_records(home: Path) -> list[Record]:
    """Return the records, oldest first."""
    return [Record(**fields) for fields in json.loads((home / FILE).read_text())] if (home / FILE).exists() else []


def add_record(home: Path, record: Record) -> None:
    """Store the record of a new job."""
    write_private(home / FILE, json.dumps([*map(asdict, (*load_records(home), record))], indent=2))


def check_command(words: Sequence[str]) -> None:
    """Raise ValueError unless the words are empty, or begin with a command that submits one job."""
    if words and words[0] not in COMMANDS:
        raise ValueError(Reason.of("launch_command_unknown", value=words[0], names=", ".join(COMMANDS)))


def require_unchanged(record: Record, words: Sequence[str]) -> None:
    """Raise ValueError, naming the difference, if the command or one of its files has changed."""
    edits = [edit for edit in SequenceMatcher(None, record.words, words).get_opcodes() if edit[0] != "equal"]
    if edits:
        first = max(0, edits[0][1] - 1)  # the option of a changed value
        before = shlex.join(record.words[first : edits[-1][2]])
        now = shlex.join(words[first : edits[-1][4]])
        raise ValueError(Reason.of("launch_command_changed", job=record.job, now=now, before=before))
    if changed := [name for name, digest in record.files.items() if _digest_file(Path(name)) != digest]:
        raise ValueError(Reason.of("launch_files_changed", job=record.job, files=abridge(changed)))


def _digest_file(path: Path) -> str:
    if not path.is_file():
        return ""
    if (size := path.stat().st_size) > MAX_HASHED_BYTES:
        return f"{size} bytes"
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def parse_command(words: Sequence[str]) -> dict[str, Any]:
    """Return a command's parameters. Raises ValueError if they are invalid, or would not leave a job to follow."""
    single = typer.Typer(add_completion=False)
    single.registered_commands = [each for each in app.registered_commands if each.name == words[0]]
    try:
        parameters = typer.main.get_command(single).make_context(words[0], list(words[1:])).params
    except typer.TyperException as error:
        raise ValueError(f"{words[0]}: {error.format_message()}") from error
    for name, flag in (("dry_run", "--dry-run"), ("follow_it", "--follow")):
        if parameters.get(name):
            raise ValueError(Reason.of("launch_option_refused", name=flag))
    return parameters


def digest_inputs(words: Sequence[str], home: Path) -> dict[str, str]:
    """Return the digests of the files that a command names, of its job's `data` and of its code."""
    named = (Path(part) for word in words[1:] for part in (word, *re.split("[=,:]", word)) if os.path.isfile(part))
    files = [*named, *_list_uploads(words[0], parse_command(words), home)]
    # A relative path lets the next allocation run in a copy of the working directory.
    here = Path.cwd()
    absolute = (Path(os.path.abspath(path)) for path in files)
    paths = {path.relative_to(here) if path.is_relative_to(here) else path for path in absolute}
    return {str(path): _digest_file(path) for path in sorted(paths)}


def _list_uploads(command: str, parameters: Mapping[str, Any], home: Path) -> Iterator[Path]:
    code = parameters.get("code") and Path(parameters["code"])
    data: dict[str, Path] = {}
    if command == "submit":
        spec, folder = read_spec(Path(parameters["spec"]))
        folder = (code or folder).resolve()
        data = parse_data_field(spec.get("data"), folder)[0]
    elif command == "run":
        start = ["-m", parameters["script"]] if parameters["is_module"] else [parameters["script"]]
        folder = spec_from_command([*start, *(parameters["arguments"] or ())], None, code)[1].resolve()
    else:
        return
    if folder == home:  # a bundle omits a home directory only below its root
        raise ValueError(Reason.of("launch_home_uploaded", folder=str(home)))
    files = walk_folder(folder, data.values()).files
    yield from (path for path in files if path.suffix in CODE_SUFFIXES)
    yield from (path for source in open_sources(data).values() for path in source.files)


def submit_command(words: Sequence[str], settings: Settings) -> str | None:
    """Run the command against the head's API. Return the job's id, or None once the command has printed its error."""
    detach = () if words[0] in ("submit", "clone") else ("--detach",)
    command = [sys.executable, "-P", "-m", entry_points.CLI.module, words[0], "--json", *detach, *words[1:]]
    variables = {URL: settings.url, TOKEN: read_token(settings.home, "operator"), "PYTHONPATH": build_python_path()}
    done = subprocess.run(command, env=os.environ | variables, stdout=subprocess.PIPE, check=False)
    return None if done.returncode else str(json.loads(done.stdout)["id"])
