"""SDK methods for step fingerprints, replays, verifications and the comparison of two jobs."""

from pathlib import Path
from typing import Any, Literal, TypedDict

from ..connection import Connection, drop_none, quote_segment
from ..responses import NonFinite, SentenceParts, Timestamp


class StepFingerprint(TypedDict):
    """What a job recorded about one step, in any layout."""

    step: int
    gradients: str
    """The digest of the reduced gradients."""
    losses: list[float | NonFinite]
    """By micro-batch."""


class MicroBatchReport(TypedDict):
    """One micro-batch of a replayed step."""

    micro_batch: int
    loss: float | NonFinite
    gradient_norm: float | NonFinite
    samples: str
    """Files and lines for text data, otherwise dataset indices."""
    samples_parts: SentenceParts | None


class BlockReport(TypedDict):
    """One block's reduced gradients in a replayed step."""

    block: str
    gradient_norm: float | NonFinite


class Replay(TypedDict):
    """A recomputation of the steps after `start`, up to `step`."""

    id: str
    """The job that runs it."""
    kind: Literal["replay", "verify"]
    created: Timestamp
    start: int
    step: int
    outcome: Literal["pending", "confirmed", "differs", "approximate", "unconfirmed", "failed"]
    text: str
    text_parts: SentenceParts | None
    differs_at: int | None
    """The first step that differs. The recomputation ends there."""
    ranks: list[int]
    """The ranks of the original job whose gradients were different in that step."""
    micro_batches: list[MicroBatchReport]
    blocks: list[BlockReport]
    largest_gradient: str
    """The samples with the largest gradient norm."""
    largest_gradient_parts: SentenceParts | None
    non_finite: str
    """Where the first non-finite value appears, if any does."""
    non_finite_parts: SentenceParts | None


class Verification(TypedDict):
    """The combined verdict of a job's verifications."""

    outcome: Literal["verified", "partial", "differs", "unverified"]
    ranges: list[list[int]]
    """The first and last step of each confirmed range."""
    text: str
    text_parts: SentenceParts | None


class Replays(TypedDict):
    """A job's replays and verifications, oldest first."""

    items: list[Replay]
    verification: Verification


class DiffCause(TypedDict):
    """An input in which two jobs differ. `computation` means that none does."""

    kind: Literal["spec", "code", "data", "initial_weights", "numeric_class", "computation"]
    text: str
    text_parts: SentenceParts | None


class Diff(TypedDict):
    """The first difference between two jobs."""

    step: int | None
    """The first step whose gradients differ."""
    compared: int
    """The number of steps that both jobs have recorded."""
    micro_batches: list[int]
    """Those whose loss differs in that step."""
    blocks: list[str]
    causes: list[DiffCause]
    text: str
    text_parts: SentenceParts | None


class DiagnosisMethods(Connection):
    """Methods of `Client` that explain and check a job's steps."""

    def fingerprints(self, job: str, after: int = 0, limit: int = 1000) -> list[StepFingerprint]:
        """Return the fingerprints of the steps after `after`."""
        return self._call("GET", _locate(job, "fingerprints"), params={"after": after, "limit": limit})["items"]

    def replay(self, job: str, step: int, layout: dict[str, Any] | None = None) -> Replay:
        """Submit a job that recomputes and explains a step. `layout` defaults to the job's; {} is one rank."""
        return self._call("POST", _locate(job, "replay"), json=drop_none(step=step, layout=layout))

    def verify(
        self, job: str, first: int | None = None, last: int | None = None, layout: dict[str, Any] | None = None
    ) -> list[Replay]:
        """Submit low-priority jobs that recompute an ended job, or its steps from `first` to `last`."""
        body = drop_none(first=first, last=last, layout=layout)
        return self._call("POST", _locate(job, "verify"), json=body)["items"]

    def replays(self, job: str) -> Replays:
        """Return the reports of `replay` and `verify`. Each is complete once the job with its `id` has ended."""
        return self._call("GET", _locate(job, "replays"))

    def replay_inputs(self, job: str, step: int, target: Path) -> None:
        """Write the archive from which `muster replay --local` runs: code, data, checkpoint and fingerprints."""
        self._download(_locate(job, "replay/inputs"), target, step=step)

    def diff(self, job: str, other: str) -> Diff:
        """Return the first step at which two jobs differ, and why."""
        return self._call("GET", _locate(job, "diff"), params={"other": other})


def _locate(job: str, part: str) -> str:
    return f"/v1/jobs/{quote_segment(job)}/{part}"
