"""CLI entry point. Importing a command module registers its commands."""

import io
import os
import sys

import api.cli.autoscaling
import api.cli.begin
import api.cli.cleanup
import api.cli.finetune
import api.cli.jobs
import api.cli.join_tokens
import api.cli.nodes
import api.cli.oidc
import api.cli.plan
import api.cli.profile
import api.cli.queue
import api.cli.read
import api.cli.secrets
import api.cli.teams
import api.cli.usage
import api.cli.users
import api.cli.webhooks
from api.cli.installation import IS_FULL
from api.cli.render import sanitize
from api.cli.shell import app
from api.cli.unavailable import ALTERNATIVES, add_placeholder

if IS_FULL:
    import api.cli.full.admin
    import api.cli.full.backup
    import api.cli.full.doctor
    import api.cli.full.join
    import api.cli.full.local  # noqa: F401 - each adds its commands to the app
else:
    for name in ALTERNATIVES:
        add_placeholder(app, name)


def main() -> None:
    """Run the CLI."""
    if isinstance(sys.stdout, io.TextIOWrapper) and sys.stdout.encoding != "utf-8":
        sys.stdout.reconfigure(errors="backslashreplace")  # the locale may lack characters of the user's text
    try:
        app(prog_name="muster")
    except Exception as error:
        if os.environ.get("MUSTER_DEBUG"):
            raise
        cause = f"{type(error).__name__}: {error}".partition("\n")[0]
        sys.exit(f"unexpected error: {sanitize(cause)}\nset MUSTER_DEBUG=1 to see the traceback")


if __name__ == "__main__":
    main()
