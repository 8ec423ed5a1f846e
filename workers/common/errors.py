"""Exception hierarchy of the workers.

Raise an error that reaches the user with a `Reason`, so that its code is reported too.
"""

from .messages.reason import Reason


class WorkerError(Exception):
    """Base class of all worker errors."""


class PeerLost(WorkerError):
    """A peer connection failed or closed. The step is discarded, the state is unchanged, and the rank reports `Lost`.

    `is_cut`: the peer was unreachable, as opposed to closing the connection. `also`: other peers lost in the same way.
    """

    def __init__(self, rank: int, why: str, *, is_cut: bool = False, also: tuple[int, ...] = ()) -> None:
        super().__init__(Reason.of("of_rank", rank=rank, why=why))
        self.rank = rank
        self.why = why
        self.is_cut = is_cut
        self.ranks = (rank, *also)


class StepAborted(WorkerError):
    """The step was aborted between two phases, and its results are discarded."""


class HcclError(WorkerError):
    """A call of HCCL or CANN has failed with `status`, or the communicators have failed their self-test."""

    def __init__(self, why: str, *, status: int = 0) -> None:
        super().__init__(why)
        self.status = status


class DeviceUnusable(WorkerError):
    """An interrupted transfer has left this process unable to use its device. The rank exits and is replaced."""


class ProgramError(WorkerError):
    """The user's program failed to import or build, or violates the program contract. It is never retried."""


class MessageTooLarge(ProgramError):
    """A control message between ranks exceeds the size that its receiver accepts."""


class LossNotFinite(ProgramError):
    """The reduced loss is NaN or infinite."""


class BadStep(ProgramError):
    """A step was not applied, and `on_anomaly` does not allow the job to continue."""


class Corruption(WorkerError):
    """Two computations of the same work differ. States after step `trusted` are void. See `Failure` for the hosts."""

    def __init__(
        self,
        why: str,
        trusted: int,
        hosts: tuple[int, ...] = (),
        outvoted_hosts: tuple[int, ...] = (),
        other_samples_hosts: tuple[int, ...] = (),
    ) -> None:
        super().__init__(why)
        self.trusted = trusted
        self.hosts = hosts
        self.outvoted_hosts = outvoted_hosts
        self.other_samples_hosts = other_samples_hosts


class DivergenceError(WorkerError):
    """Two ranks hold different states at the same step. This violates reproducibility and fails the job."""


class RestartRequired(WorkerError):
    """A layout is valid, but the job can reach it only through a checkpoint and a restart."""


class PartitionReleased(WorkerError):
    """A plan returns to a layout whose tensors this rank has already freed. The rank exits and is replaced."""


class RestoreError(WorkerError):
    """All checkpoints failed verification. Restarting from step 0 would hide the data loss."""


class ExportError(WorkerError):
    """The user's parameters cannot be reconstructed from a checkpoint."""


class WireError(WorkerError):
    """A message breaks the wire contract: wrong size, generation, sequence or secret."""


class StorageError(WorkerError):
    """The storage cannot be read or written."""


class StorageUnavailable(StorageError):
    """A request failed, and a retry may succeed. The object may be intact."""


class DiskUnwritable(StorageUnavailable):
    """The disk of a storage folder is full or read-only."""


class StorageRefused(StorageError):
    """The storage's configuration is invalid, or the store denies a request or lacks a feature."""


class HubUnavailable(StorageError):
    """A model download failed for a reason that may be transient, so the rank is retried."""


class CorruptFile(StorageError):
    """A checkpoint file is missing, or does not match its manifest."""

    key = ""
    """The file's storage key, if it is known."""


class UnfitNode(WorkerError):
    """This node computes wrong results, is misconfigured, or cannot reach what a rank needs."""


class ForkFailed(WorkerError):
    """The node's fork server failed to start, so no rank can run there."""


class CannotIsolate(WorkerError):
    """This node cannot run a team's code under isolation."""
