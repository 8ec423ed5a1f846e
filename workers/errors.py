"""Which broken contracts can a rank meet?

One tree of exceptions for all of `workers`. A lost peer is one of them, although it is to be expected: the exception
drops the step, and becomes a report (`Lost`) where the generation ends.
"""

from workers.messages.reason import Reason


class WorkerError(Exception):
    """The root of what the workers raise."""


class PeerLost(WorkerError):
    """The connection to a peer ended, or could not be made: the step is dropped, and the state stays as it is.

    `is_cut`: the peer could not be reached at all, which says more than that it closed a connection. `also`: other
    peers that were lost in the same way.
    """

    def __init__(self, rank: int, why: str, *, is_cut: bool = False, also: tuple[int, ...] = ()) -> None:
        super().__init__(Reason.of("of_rank", rank=rank, why=why))
        self.rank = rank
        self.why = why
        self.is_cut = is_cut
        self.ranks = (rank, *also)


class StepAborted(WorkerError):
    """The step was told to stop between two of its parts; nothing of it is kept."""


class ProgramError(WorkerError):
    """The user's program does not import, build, or return what it must. It is never tried again."""


class LossNotFinite(ProgramError):
    """The reduced loss is NaN or infinite."""


class DivergenceError(WorkerError):
    """Two ranks hold different states of the same step. Muster's promise is broken, so the job ends with an error."""


class RestoreError(WorkerError):
    """Checkpoints exist, but none of them verifies. To start from the beginning would hide the loss."""


class ExportError(WorkerError):
    """The user's parameters cannot be reconstructed from a checkpoint."""


class WireError(WorkerError):
    """A message breaks the wire contract: wrong size, generation, sequence or secret."""


class StorageError(WorkerError):
    """The storage cannot be read or written."""


class UnfitNode(WorkerError):
    """This node computes wrong results, or cannot reach what a rank needs."""


class ForkFailed(WorkerError):
    """The fork server of this node does not come up, so no rank can start here."""
