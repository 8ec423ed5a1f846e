"""How do ranks that hold different pieces of the network all apply a step, or none of them?

Each says when it has the sums of its own gradients, and applies them once all have said so. If a rank is lost
meanwhile, the headers of the next generation show whether anybody has applied the step: then all do, from the sums that
they still have. It must not know what a generation is.
"""

import msgspec

from workers.collectives.reduce import Reduce
from workers.compute.engine.step import Step
from workers.rank.regroup import followed
from workers.wire.headers import Header, ShardRecord


class WholeSteps:
    """What this rank has of a step that not all may have."""

    def __init__(self, step: Step) -> None:
        self._step = step
        self._mine: dict[str, float] = {}
        """The squares of this rank's own gradients, kept until those of the next step: others may still need them."""
        self._index = -1
        """The step that they belong to."""
        self.records: tuple[ShardRecord, ...] = ()
        """Of the step whose sums are complete here, until it is applied."""
        self.is_begun = False
        """Whether this rank has updated its share of the weights, but may not have those of others."""
        self.squares: dict[str, float] = {}
        """Of the gradients of all pieces."""

    def agree(self, header: Header, tree: Reduce, records: tuple[ShardRecord, ...]) -> None:
        """Wait until all members have their sums."""
        self.records, self._mine, self._index = records, self._step.squares(), header.applied
        self._take(tree.talk(self.told(header)))

    def told(self, header: Header) -> Header:
        """Return the header with what this rank has."""
        told = {"is_summed": bool(self.records), "is_begun": self.is_begun}
        return msgspec.structs.replace(header, **told, squares=self._mine, squares_of=self._index)

    def must_follow(self, headers: tuple[Header, ...], applied: int) -> bool:
        """Say whether this rank, which has applied so many steps, must apply the one of which it has the sums."""
        if not self.records or followed(headers) != applied:
            return False
        self._take(headers)
        return True

    def end(self) -> None:
        """Forget the step: it is applied, or dropped by all."""
        self.records, self.is_begun = (), False

    def _take(self, headers: tuple[Header, ...]) -> None:
        mine = [header.squares for header in headers if header.squares_of == self._index]
        self.squares = {name: value for squares in mine for name, value in squares.items()}
