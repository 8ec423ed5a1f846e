"""Light client placeholders for the commands of api.cli.full. Each prints how to get the real command."""

import typer

from api.cli.installation import require_full_installation
from api.cli.shell import subcommand

ALTERNATIVES = {
    "up": "connect to a running service with `muster login URL`",
    "join": "",
    "local": "run the job on a service with `muster submit FOLDER --follow`",
    "check": "run the job on a service with `muster submit FOLDER --set conformance=on --follow`",
} | dict.fromkeys(("down", "configure", "serve", "backup", "restore", "doctor"), "run it on the service's machine")
"""What a user of the light client can do instead, by command."""


def add_placeholder(app: typer.Typer, name: str) -> None:
    """Register a command that accepts any arguments, including --help, and refuses to run."""

    @subcommand(
        app,
        name,
        short_help="Needs the full installation.",
        add_help_option=False,
        context_settings={"ignore_unknown_options": True, "allow_extra_args": True},
    )
    def refuse() -> None:
        """Not available in the light client."""
        require_full_installation(f"`muster {name}`", ALTERNATIVES[name])
