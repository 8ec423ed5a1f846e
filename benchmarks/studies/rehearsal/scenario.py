"""The input and the results of one run of the Protocol level."""

from dataclasses import dataclass

from benchmarks.studies.rehearsal.tensors import Model
from workers.common.wire.protocol import Layout


@dataclass(frozen=True)
class Scenario:
    """A job with at least two replicas."""

    text: str
    ranks: int
    layout: Layout
    model: Model
    times_exchange: bool = False
    """Whether one header exchange is also measured alone."""
    processes: int = 32
    """The processes among which the members are divided, unless they need more."""

    @property
    def name(self) -> str:
        """The rank count and the description."""
        return f"{self.ranks:,} ranks, {self.text}"

    @property
    def micro_batch_count(self) -> int:
        """One micro-batch for each rank, however many ranks share it."""
        return self.ranks


@dataclass(frozen=True)
class Cost:
    """The costs of a phase per rank."""

    seconds: float
    """The mean CPU time of all of a rank's threads."""
    slowest_seconds: float
    """The most CPU time of any training thread."""
    traffic: float
    """The most bytes that any rank has sent, or received."""


@dataclass(frozen=True)
class Outcome:
    """The measurements of a scenario. Sizes and counts are those of the rank with the most."""

    costs: dict[str, Cost]
    rendezvous_seconds: float
    detection_seconds: float
    connections: int
    threads: int
    report_bytes: int
    manifest_bytes: int
    wrong: list[str]
    """The results that differ from the expected ones."""
