"""Verification of a checkpoint's content, whether or not its writers have read it back."""

from workers.common.errors import CorruptFile
from workers.common.messages.reason import Reason
from workers.common.storage.checkpoints.verifying import verify_files


def why_broken(storage, checkpoint):
    """Read all files of a checkpoint, and return why it does not verify, or None if it does."""
    try:
        verify_files(storage, checkpoint, lambda piece: True)
    except CorruptFile as error:
        return Reason.from_error(error)
    return None
