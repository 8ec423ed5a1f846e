"""An undo log on local disk, which restores a rank's tensors if a state transfer fails while overwriting them.

This makes the transfer atomic without a second copy in memory. The log is kept in memory only if the state is small or
the file cannot be written.
"""

import io
import logging
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager

from workers.collectives.buffers import as_bytes
from workers.common.storage.staging import STAGING_BYTES
from workers.numerics.state import Array

log = logging.getLogger(__name__)


@contextmanager
def rollback_on_error(arrays: Sequence[Array]) -> Iterator[None]:
    """Restore the values of the arrays if the enclosed code raises."""
    views = [as_bytes(array) for array in arrays]
    with _write_log(views) as file:
        try:
            yield
        except BaseException:
            file.seek(0)
            for view in views:
                file.readinto(view)
            raise


def _write_log(views: Sequence[memoryview]) -> io.BufferedIOBase:
    """Copy buffers into an unnamed file, or into memory if they are small or the disk is full."""
    if sum(map(len, views)) > STAGING_BYTES:
        try:
            with ExitStack() as cleanup:
                file = cleanup.enter_context(tempfile.TemporaryFile())
                file.writelines(views)
                file.flush()
                cleanup.pop_all()
                return file
        except OSError as error:
            log.warning("Muster: cannot write a temporary file (%s); copying the training state in memory", error)
    return io.BytesIO(b"".join(views))
