"""Commands for team secrets. A value is never an argument, which shell history and `ps` would show."""

import getpass
import re
import sys
from pathlib import Path
from typing import Annotated, BinaryIO

import typer

from api.cli.shell import AsJson, add_group, connect, err, out, show, subcommand
from api.sdk.secrets import MAX_SECRET_BYTES, check_secret_name

secret_app = add_group("secret", "Manage team secrets, which jobs get as environment variables.")
Name = Annotated[str, typer.Argument(help="the name of the environment variable")]
Team = Annotated[str | None, typer.Option(help="the secret's team (default: your only team)")]
MIN_MASKED_BYTES = 4


@subcommand(secret_app, "set", context_settings={"allow_extra_args": True})
def set_secret(
    context: typer.Context,
    name: Name,
    file: Annotated[Path | None, typer.Option("--file", "--from-file", help="read the value from this file")] = None,
    team: Team = None,
) -> None:
    """Create or replace a secret. The value comes from a hidden prompt, standard input or --file."""
    if context.args or "=" in name:
        raise typer.BadParameter("give only the name; the value comes from the prompt, standard input or --file")
    check_secret_name(name)
    client = connect()
    value = _read_value(name, file)
    secret = client.set_secret(name, value, team)
    out.print(f"set {name} in team {secret['team']}; use it in a job with `secrets: [{name}]`")
    if len(value.strip().encode()) < MIN_MASKED_BYTES:
        err.print(f"warning: a value of fewer than {MIN_MASKED_BYTES} bytes is not masked in logs")


@subcommand(secret_app, "list")
def list_secrets(team: Team = None, as_json: AsJson = False) -> None:
    """List a team's secrets, without their values."""
    secrets = connect().secrets(team)
    show(secrets, "name team updated_by updated", as_json)
    if lost := ", ".join(secret["name"] for secret in secrets if not secret["is_usable"]):
        err.print(f"warning: cannot decrypt {lost}; restore secrets.key, or set them again")


@subcommand(secret_app, "delete")
def delete_secret(name: Name, team: Team = None) -> None:
    """Delete a secret. Running ranks keep the value, but a job that needs it cannot start new ranks."""
    connect().delete_secret(name, team)
    out.print(f"deleted {name}")


def _read_value(name: str, file: Path | None) -> str:
    if file is not None and str(file) != "-":
        with file.open("rb") as stream:
            return _read_stream(stream)
    return getpass.getpass(f"Value of {name}: ") if sys.stdin.isatty() else _read_stream(sys.stdin.buffer)


def _read_stream(stream: BinaryIO) -> str:
    """Read a value. A single line loses the newline that `echo` and editors add; a PEM key keeps its last one."""
    limit = MAX_SECRET_BYTES + len("\r\n")
    data = stream.read(limit + 1)
    if len(data) > limit:
        raise ValueError(f"the value has more than {MAX_SECRET_BYTES} bytes; store a key or token, not a data file")
    try:
        text = data.decode("utf-8-sig")
    except UnicodeDecodeError:
        raise ValueError("the value is not UTF-8 text; encode binary data as base64") from None
    single_line = re.fullmatch(r"([^\r\n]*)[\r\n]*", text)
    return single_line[1] if single_line else text
