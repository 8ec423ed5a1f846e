"""The MindSpore releases that Muster is tested with, and the warning for all others."""

from workers.common.messages.reason import Reason

TESTED = ("2.7.0", "2.7.1", "2.7.2", "2.8.0", "2.9.0", "2.10.0")
"""`tests/numerics/runtime/test_mindspore_versions.py` trains with each. The other tests run on the last."""


def describe_untested(version: str) -> tuple[Reason, ...]:
    """Return a warning if this release is untested."""
    if version in TESTED:
        return ()
    return (Reason.of("note_untested_mindspore", version=version, oldest=TESTED[0], newest=TESTED[-1]),)
