"""The progress bar of data uploads."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import cache

from rich.progress import BarColumn, DownloadColumn, Progress, TaskID, TextColumn, TimeRemainingColumn

from api.cli.shell import err
from api.uploading import UploadProgress


@contextmanager
def upload_bar() -> Iterator[UploadProgress]:
    """Yield a callback that draws one bar per upload on stderr. Without uploads, nothing is printed."""
    label = TextColumn("{task.description}", markup=False)
    bars = Progress(label, BarColumn(), DownloadColumn(), TimeRemainingColumn(), console=err, redirect_stdout=False)

    @cache
    def add_bar(name: str, phase: str) -> TaskID:
        if not bars.tasks:
            stack.enter_context(bars)
        if phase == "uploading":
            bars.update(add_bar(name, "hashing"), visible=False)
        return bars.add_task(f"{phase} {name}")

    with ExitStack() as stack:
        yield lambda name, phase, done, total: bars.update(add_bar(name, phase), completed=done, total=total)
