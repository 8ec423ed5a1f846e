"""SDK methods for hyperparameter sweeps."""

import time
from typing import Any, Literal, TypedDict

from ..connection import Connection, quote_segment
from ..responses import SentenceParts, Timestamp

PREFIX = "sweep-"
"""Distinguishes a sweep's id from a job's."""
POLL_SECONDS = 1.0


class Trial(TypedDict):
    """One point of the search space."""

    number: int
    values: dict[str, Any]
    state: Literal["pending", "running", "finished", "stopped", "failed"]
    """`failed` includes a trial whose metric is missing or not finite."""
    jobs: list[str]
    """One per seed."""
    scores: list[float | None]
    """At each rung that the trial has reached, the metric of the weights that it exported then, averaged over seeds."""
    steps: list[int]
    """The step of each of these rungs."""
    checkpoint_step: int | None
    """The step of the first job's weights that have the last score. With `keep_best`, it may precede the rung."""
    reason: str
    """Why the trial failed, was stopped or is queued. Otherwise empty."""
    reason_parts: SentenceParts | None


class SweepSummary(TypedDict):
    """A sweep without its trials."""

    id: str
    name: str
    owner: str
    team: str
    created: Timestamp
    phase: Literal["RUNNING", "PAUSED", "SUCCEEDED", "FAILED", "CANCELLED"]
    options: dict[str, Any]
    reason: str
    """Why the sweep has ended. Empty until then."""
    reason_parts: SentenceParts | None
    trial_counts: dict[str, int]
    """The number of trials in each state."""
    progress: float
    """The fraction of the planned training that is done."""
    best_score: float | None
    """The last score of the leading trial."""
    winner: str | None
    """The winning trial's first job."""


class Sweep(SweepSummary):
    """A sweep with its trials, the best first. It fails if none of them finishes with a score."""

    trials: list[Trial]
    warnings: list[str]
    """Likely mistakes in the space, and signs of a misspelled parameter or metric."""
    warnings_parts: list[SentenceParts | None]


class SweepSubmission(TypedDict):
    """An accepted sweep. `id` is null for a dry run."""

    id: str | None
    trials: list[dict[str, Any]]
    """Each trial's values."""
    steps: int
    """The expected total over the jobs that set `steps`."""
    epochs: float
    """The expected total over the jobs that set `epochs`."""
    warnings: list[str]
    warnings_parts: list[SentenceParts | None]


class SweepsMethods(Connection):
    """Methods of `Client` that follow and control sweeps. See also `submit_sweep`."""

    def sweeps(self, limit: int = 100) -> list[SweepSummary]:
        """Return the newest sweeps of the caller's teams."""
        return self._call("GET", "/v1/sweeps", params={"limit": limit})["items"]

    def sweep(self, sweep: str) -> Sweep:
        """Return a sweep with its leaderboard."""
        return self._call("GET", _locate(sweep))

    def wait_sweep(self, sweep: str, limit: float = 3600) -> Sweep:
        """Return a sweep once it has ended. Raises TimeoutError after `limit` seconds."""
        deadline = time.monotonic() + limit
        while True:
            status = self.sweep(sweep)
            if status["phase"] not in ("RUNNING", "PAUSED"):
                return status
            if time.monotonic() > deadline:
                raise TimeoutError(f"{sweep} has not ended after {limit:g} s")
            time.sleep(POLL_SECONDS)

    def control_sweep(self, sweep: str, action: Literal["pause", "resume", "cancel"]) -> Sweep:
        """Pause, resume or cancel a sweep with all of its jobs."""
        return self._call("POST", f"{_locate(sweep)}/{action}")

    def delete_sweep(self, sweep: str) -> None:
        """Permanently delete a sweep that has ended, with its jobs except those labeled `keep`."""
        self._call("DELETE", _locate(sweep))


def _locate(sweep: str) -> str:
    return f"/v1/sweeps/{quote_segment(sweep)}"
