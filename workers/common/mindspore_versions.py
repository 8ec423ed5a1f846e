"""The MindSpore releases that Muster is tested with, and the warning for all others."""

import sys

from workers.common.errors import WorkerError
from workers.common.messages.reason import Reason

TESTED = ("2.7.0", "2.7.1", "2.7.2", "2.8.0", "2.9.0", "2.10.0")
"""`tests/numerics/runtime/test_mindspore_versions.py` trains with each. The other tests run on the last."""


def describe_untested(version: str) -> tuple[Reason, ...]:
    """Return a warning if this release is untested."""
    if version in TESTED:
        return ()
    return (Reason.of("note_untested_mindspore", version=version, oldest=TESTED[0], newest=TESTED[-1]),)


def attribute_to_release(error: BaseException, summary: str) -> str:
    """Return an error's summary, within a message that names MindSpore's release if that is untested.

    A changed private interface can fail in any way. Only Muster's own refusals and the node's faults are exempt.
    """
    version = getattr(sys.modules.get("mindspore"), "__version__", TESTED[-1])
    if version in TESTED or isinstance(error.__cause__ or error, WorkerError | OSError | MemoryError):
        return summary
    return Reason.of("failed_on_untested_mindspore", version=version, oldest=TESTED[0], newest=TESTED[-1], why=summary)
