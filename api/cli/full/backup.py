"""CLI commands for operators: backup, restore, and the reconciliation of the database with the storage."""

import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from api.cli import parsers
from api.cli.cleanup import storage_app
from api.cli.full.option_groups import StorageFlags, expand_groups
from api.cli.render import sanitize
from api.cli.shell import command, home, load_home_settings, out, subcommand
from service.clock import utc_now
from service.install.storage_setup import report_as_unsupported
from service.presence import is_launch_home
from service.settings import Settings, forget_original, write_private

if TYPE_CHECKING:
    from service.install.restore import Section

MAX_NAMES = 20
Database = Annotated[
    str | None,
    typer.Option(parser=parsers.database, help="postgresql://... URL of the database to overwrite; '' selects SQLite"),
]


@command
def backup(
    target: Annotated[
        Path | None, typer.Argument(help="the archive to write, or a directory for muster-DATE-TIME.tar.gz")
    ] = None,
) -> None:
    """Back up jobs, events and metrics while the service runs. Checkpoints are not included."""
    from service.store.recovery.backup import back_up

    target = target or Path()
    if target.is_dir():
        target /= f"muster-{utc_now():%Y%m%d-%H%M%S}.tar.gz"
    with report_as_unsupported():
        back_up(load_home_settings(), target)
    out.print(str(target))


@command
@expand_groups
def restore(
    source: Annotated[
        Path, typer.Argument(help="an archive from `muster backup`, or a before-N directory", exists=True)
    ],
    database: Database = None,
    *,
    s3: StorageFlags,
    undelete: Annotated[
        list[str] | None, typer.Option(metavar="ID", help="restore a job that was deleted after the backup; repeatable")
    ] = None,
) -> None:
    """Restore a backup, keeping later revocations, cancellations and deletions. Muster must be stopped."""
    from service.install.restore import RestoreOptions, restore_backup

    now = utc_now()
    report = restore_backup(home(), source, RestoreOptions(database, s3.options, undelete or (), os.environ), now)
    summary = _render(report, MAX_NAMES)
    out.print(summary)
    full_text = _render(report, None)
    if full_text != summary:
        path = home() / f"restore-{now:%Y%m%d-%H%M%S}.txt"
        write_private(path, f"{full_text}\n")
        out.print(f"\nAll names are in {path}.")


@subcommand(storage_app, "reconcile")
def reconcile_storage(
    forget_missing: Annotated[
        bool, typer.Option("--forget-missing", help="mark checkpoints whose files are missing as deleted")
    ] = False,
    delete_orphans: Annotated[
        bool, typer.Option("--delete-orphans", help="permanently delete the files of jobs that the database lacks")
    ] = False,
    adopt: Annotated[
        bool, typer.Option("--adopt", help="tie the storage to this database, although it belongs to another")
    ] = False,
) -> None:
    """Update the database from the storage, and list missing and orphaned files. Muster must be stopped."""
    from service.install.restore import reconcile

    if adopt and (forget_missing or delete_orphans):
        raise ValueError("--adopt cannot be combined with other options; read its report before you delete anything")
    with _opening_stopped_home(adopts=adopt) as settings:
        report = reconcile(
            settings, utc_now(), forgets_missing=forget_missing, deletes_orphans=delete_orphans, adopts=adopt
        )
    out.print(_render(report, None))


@contextmanager
def _opening_stopped_home(*, adopts: bool) -> Iterator[Settings]:
    """Yield the settings with which to change the databases. Raises Unsupported while a service uses them."""
    from service.install import launch_home
    from service.install.restore import require_stopped

    if not is_launch_home(home()):
        require_stopped(settings := load_home_settings())
        yield settings
        return
    if adopts:
        forget_original(home())
    version = launch_home.read_version(home())
    with launch_home.loading_home(home()) as settings, launch_home.editing_home(settings, version):
        yield settings


def _render(report: Iterable["Section"], limit: int | None) -> str:
    sections = ([section.heading, *(f"  {item.render(limit)}" for item in section.listings)] for section in report)
    return "\n\n".join("\n".join(map(sanitize, lines)) for lines in sections)
