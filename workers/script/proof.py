"""Proof that a resumed `Model.train` call or `script.resume` loop trains as it did before the restart.

Each rank stores a witness a few steps after a checkpoint, and compares with it after a resume. A rerun discards the
job's progress, so a mismatch causes one only if the steps had the same inputs, and a second resume repeats the
mismatch. Randomness that Muster cannot see, such as `os.urandom`, does not repeat.
"""

import contextlib
import math
import threading
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NoReturn, Protocol

import msgspec

from workers.common.errors import StorageError
from workers.common.messages.compact import compact
from workers.numerics.state import Array
from workers.script.agreement import Gather, agree_on_reason, are_equal
from workers.script.attempt import Attempt
from workers.script.rulings import Ruling, restart_with
from workers.script.snapshots import checkpoint_tensors, resume_folder
from workers.script.witness import (
    Comparison,
    Samples,
    Witness,
    compare_witnesses,
    measure_difference,
    report_comparison,
    sample_state,
    take_witness,
)

if TYPE_CHECKING:  # the module loads MindSpore
    from workers.compute.script.cells import Cells

KEPT_WITNESSES = 4
LOSS_TOLERANCE = 1e-5
"""The relative difference of two losses that still shows the same inputs."""
REPETITION_RATIO = 0.1
"""Two resumes agree if they differ by at most this fraction of their difference from the recorded witness."""
WRITE_TIMEOUT_SECONDS = 10.0


class Randomness(Protocol):
    """The sources of differences between runs; see workers/compute/script/rng.py, which loads MindSpore."""

    def digest_rngs(self) -> dict[str, str]:
        """Return a digest of the state of each global random number generator."""

    def find_randomness(self) -> str:
        """Return the compact reason why the steps give other results in every run, or ""."""

    def find_rounding(self) -> str:
        """Return the compact reason why the same step may round differently in another run."""


class Inputs(msgspec.Struct):
    """What shows whether two runs of the same steps had the same inputs."""

    batches: list[str] = []
    """The digests of a call's batches. Muster does not see those of a custom loop."""
    losses: list[float] = []
    """What a custom loop has reported for its first step. It does not depend on the updates since the checkpoint."""
    rngs: dict[str, str] = {}
    """The digests of the global generators that a custom loop's steps have used. Its checkpoint lacks their states."""

    def explain(self, found: "Inputs") -> str:
        """Return why another run may have had other inputs, or ""."""
        if self.batches:
            return "" if self.batches == found.batches else compact("heard_resume_other_batches")
        is_known = any(self.losses) and len(self.losses) == len(found.losses) and self.rngs == found.rngs
        pairs = zip(self.losses, found.losses, strict=False)
        is_same = is_known and all(math.isclose(one, other, rel_tol=LOSS_TOLERANCE) for one, other in pairs)
        return "" if is_same else compact("heard_resume_other_loop_inputs")


class Observation(msgspec.Struct, frozen=True):
    """One rank's record of the steps after a checkpoint."""

    checkpoint: str
    witness: Witness
    inputs: Inputs
    randomness: str


@dataclass(slots=True)
class _Span:
    """The steps between a checkpoint and its witness."""

    checkpoint: str
    last_step: int
    before: Samples
    rngs: Mapping[str, str]
    recorded: Observation | None = None
    """Set if an earlier attempt has made these steps."""
    inputs: Inputs = field(default_factory=Inputs)
    has_stepped: bool = False


class Proof:
    """Records and checks one rank's witnesses. All ranks that save must make the same calls."""

    def __init__(self, attempt: Attempt, cells: "Cells", gather: Gather, randomness: Randomness) -> None:
        self._attempt = attempt
        self._randomness = randomness
        self._cells = cells
        self._gather = gather
        self._span: _Span | None = None
        self._doubt = ""
        """Why the resume has no proof, until that is reported."""
        self._is_agreed = True
        """Whether the ranks know that all or none of them have a witness to compare with."""
        self._writer: threading.Thread | None = None
        self._keys: deque[str] = deque()

    @property
    def is_checking(self) -> bool:
        """Whether a resume awaits its proof. A checkpoint saved now could hide a fault from the next attempt."""
        return self._span is not None and self._span.recorded is not None

    @property
    def is_recording(self) -> bool:
        """Whether the latest checkpoint awaits its witness."""
        return self._span is not None and self._span.recorded is None

    def begin_recording(self, checkpoint: str, arrays: Mapping[str, Array], last_step: int) -> None:
        """Record the witness of a new checkpoint, which holds `arrays`, after `last_step`."""
        self._span = _Span(checkpoint, last_step, sample_state(arrays), self._randomness.digest_rngs())

    def begin_check(self, *, is_from_checkpoint: bool = True) -> None:
        """Prove the resume in the next steps. Call this once the state is restored."""
        attempt = self._attempt
        head = attempt.start.head
        checkpoint = head.get("witness", "") if is_from_checkpoint and attempt.saved_resume.job else ""
        self._span = None
        self._is_agreed = False
        self._doubt = compact("heard_resume_no_witness")
        if is_from_checkpoint and head["ranks"] != len(attempt.plan.members):
            self._doubt = compact("heard_resume_rescaled")
        elif checkpoint and (recorded := self._read(checkpoint)):
            tensors = checkpoint_tensors(attempt)
            saved = {name: value for name, value in tensors.items() if name in recorded.witness.changes}
            rngs = self._randomness.digest_rngs()
            self._span = _Span(checkpoint, recorded.witness.step, sample_state(saved), rngs, recorded)

    def observe_step(self, step: int, metrics: Mapping[str, float], batch: Callable[[], str] | None) -> None:
        """Note a step. `batch` returns the digest of its batch, and is None in a custom loop."""
        if not self._is_agreed:
            self._is_agreed = True
            if not are_equal(self._span and self._span.last_step, self._gather) or self._span is None:
                self.abandon()
        span = self._span
        if span is None:
            return
        if batch is not None:
            span.inputs.batches.append(batch())
        elif not span.has_stepped:
            span.inputs.losses = [value for name, value in sorted(metrics.items()) if "loss" in name.lower()]
        span.has_stepped = True
        if step >= span.last_step:
            self.conclude(step, self._cells.read())

    def abandon(self) -> None:
        """Give up the witness, because the steps up to it will not be made, and report a resume without a proof."""
        self._span = None
        if self._doubt and not self._attempt.has_announced_rerun:
            report_comparison(self._attempt, Comparison(False, self._doubt))
        self._doubt = ""

    def conclude(self, step: int, arrays: Mapping[str, Array]) -> None:
        """Take the witness now, if one is awaited, and store or check it."""
        span = self._span
        self._span = None
        if span is None or not span.has_stepped:
            return
        randomness = self._randomness
        if not span.inputs.batches:
            span.inputs.rngs = dict(randomness.digest_rngs().items() - span.rngs.items())
        # A lazy parameter that the checkpoint lacks gets random values.
        witness = take_witness(step, span.before, {name: arrays[name] for name in arrays if name in span.before})
        found = Observation(span.checkpoint, witness, span.inputs, randomness.find_randomness())
        if span.recorded is None:
            self._store_in_background(found)
        else:
            self._doubt = ""
            report_comparison(self._attempt, Comparison(False, self._check(span.recorded, found)))

    def _check(self, recorded: Observation, found: Observation) -> str:
        """Return why the resume has no exact proof, or "". Restart the job if the resume is refuted."""
        attempt = self._attempt
        randomness = recorded.randomness or found.randomness or recorded.inputs.explain(found.inputs)
        rounding = self._randomness.find_rounding()
        own = compare_witnesses(recorded.witness, found.witness, randomness=randomness, rounding=rounding)
        # One rank's inputs reach the parameters of all ranks.
        if excuse := self._agree("" if own.is_refuted or own.doubt == rounding else own.doubt):
            return excuse
        refutation = self._agree(own.doubt if own.is_refuted else "")
        if not refutation:
            return self._agree(own.doubt)
        if attempt.is_forced:
            return compact("heard_resume_forced")
        first = self._read("mismatch")
        varies = first is not None and own.is_refuted and not _is_repeated(recorded, first, found)
        variation = self._agree(compact("heard_resume_not_reproducible") if varies else "")
        if not variation:
            if self._agree("first" if first is None else ""):
                self._resume_again(found)
            restart_with(attempt, Ruling(refutation))
        return variation

    def _resume_again(self, mismatch: Observation) -> NoReturn:
        attempt = self._attempt
        attempt.retry(lambda: attempt.storage.replace(self._name_key("mismatch"), [msgspec.msgpack.encode(mismatch)]))
        self._agree("")  # a barrier: the restart ends all ranks
        restart_with(attempt, Ruling())

    def _agree(self, reason: str) -> str:
        return agree_on_reason(reason, self._gather)

    def _name_key(self, name: str) -> str:
        return f"{resume_folder(self._attempt.work.job)}/witnesses/{name}-{self._attempt.rank}"

    def _read(self, name: str) -> Observation | None:
        try:
            return msgspec.msgpack.decode(self._attempt.storage.read(self._name_key(name)) or b"", type=Observation)
        except msgspec.DecodeError:
            return None

    def _store_in_background(self, observation: Observation) -> None:
        """Training must not wait for the storage, and a checkpoint without a witness still resumes."""
        if self._writer is not None and self._writer.is_alive():
            return
        storage = self._attempt.storage
        key = self._name_key(observation.checkpoint)
        self._keys.append(key)
        obsolete = self._keys.popleft() if len(self._keys) > KEPT_WITNESSES else ""

        def write() -> None:
            with contextlib.suppress(OSError, StorageError):
                storage.put(key, msgspec.msgpack.encode(observation))
                if obsolete:
                    storage.delete(obsolete)

        self._writer = threading.Thread(target=write, name="witness", daemon=True)
        self._writer.start()

    def wait(self) -> None:
        """Wait briefly until the latest witness is stored."""
        if self._writer is not None:
            self._writer.join(WRITE_TIMEOUT_SECONDS)


def _is_repeated(recorded: Observation, first: Observation, second: Observation) -> bool:
    """Return whether two resumes have the same result. A mismatch of an earlier checkpoint was not repeated."""
    limit = REPETITION_RATIO * measure_difference(recorded.witness, second.witness)
    return first.checkpoint == second.checkpoint and measure_difference(first.witness, second.witness) <= limit
