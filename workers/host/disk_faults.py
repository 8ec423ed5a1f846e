"""Attribution of a rank's failure to a full or read-only disk, by probing the disks when it fails.

Libraries report such a disk in many ways, including SIGBUS. A failure with another cause recurs once the disk accepts
writes, and is then reported as what it is.
"""

import errno
import os
import signal
from pathlib import Path

from msgspec.structs import replace

from workers.common.messages.codes import Code
from workers.common.messages.reason import NOTHING, Reason
from workers.common.storage.disks import names_disk, probe_disk
from workers.common.wire.protocol import Work
from workers.common.wire.reports import Exit, Failure

NO_SPACE_TEXTS = os.strerror(errno.ENOSPC), os.strerror(errno.EDQUOT)
CONCLUSIVE_KINDS = "corruption", "muster"
"""Failures that no disk explains, and that must not be retried as if it did."""


def probe_job_disks(work: Work, scratch: Path) -> Reason:
    """Return why a rank's scratch folder or its storage folder accepts no writes, or an empty message."""
    is_folder = os.path.isdir(work.storage)
    if problem := probe_disk(scratch):
        return problem
    return probe_disk(Path(work.storage)) if is_folder else NOTHING


def attribute_failure(failure: Failure, problem: Reason, *, is_own_write: bool) -> Failure:
    """Return a failure, attributed to the disk if that may have caused it. `problem` is the result of a probe.

    A large write can fail on a disk that passes the probe, so a no-space error from Muster's own write also counts.
    """
    lacked_space = names_disk(failure.summary) or any(text in failure.summary for text in NO_SPACE_TEXTS)
    if not problem and is_own_write and lacked_space:
        problem = Reason.of("disk_lacked_space")
    if not problem or failure.kind in CONCLUSIVE_KINDS:
        return failure
    return replace(failure, kind="storage", summary=Reason.of(Code.FAILED_ON_DISK, cause=problem, why=failure.summary))


def attribute_crash(end: Exit, problem: Reason, step: int) -> Failure | None:
    """Return the failure of a rank that crashed while a disk had a problem. A rank that was killed has none."""
    if not problem or end.code == 0 or end.signal in (signal.SIGKILL, signal.SIGTERM):
        return None
    how = Reason.of("by_signal", number=end.signal) if end.signal else Reason.of("by_code", number=end.code)
    crash = Failure("storage", Reason.of("process_exited", how=how), end.tail, step)
    return attribute_failure(crash, problem, is_own_write=False)
