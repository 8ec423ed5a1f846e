"""The comparison of a job's pass with plain MindSpore, which must tell rounding from a different computation.

A difference above the fixed tolerance counts only if it also exceeds what perturbations at the level of rounding errors
cause. If only gradients differ, finite differences of the loss decide which side is right.

Finite differences are not used with hooks or `bprop`, because they would confirm a job that ignores these.

PyNative mode runs first, also for a graph-mode job. It needs no compilation, and reveals what MindSpore's compiler
drops.
"""

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np
from mindspore import Tensor

from workers.common.messages.reason import Reason
from workers.common.wire.protocol import Work
from workers.conformance.recordings import Unchecked, expand_sketch, sketch
from workers.conformance.reference.findings import (
    FP32,
    PERTURBATIONS,
    SPREAD_FACTOR,
    Finding,
    describe_tensor,
    norm,
    perturb,
    select_tolerance,
)
from workers.conformance.reference.passes import LOSS, WEIGHT, JobPass, Quantity, ReferenceRunner
from workers.numerics.state import Array

STEP_SIZES = (1e-2, 1e-3, 1e-4)
"""The step sizes of the finite differences, relative to the size of each parameter's elements."""
LOSS_ERROR = 1e-6
"""The relative rounding error of a float32 loss."""


def find_missing_parameter(runner: ReferenceRunner, job: JobPass) -> Reason | None:
    """Return a difference if no rank holds one of the network's parameters."""
    missing = [name for index, name in enumerate(runner.network.names) if index not in job.pieces]
    return Reason.of("conformance_missing_parameter", name=missing[0]) if missing else None


class PassComparison:
    """One pass of the job, and the same in plain MindSpore."""

    def __init__(self, runner: ReferenceRunner, job: JobPass, work: Work) -> None:
        self._runner = runner
        self._job = job
        self._plain = runner.run_pass(job)
        self._tolerance = select_tolerance(work, is_half=runner.network.is_half)
        if not np.isfinite(self._plain[LOSS]).all():
            raise Unchecked(Reason.of("conformance_not_finite"))
        compared = [key for key, values in self._plain.items() if np.isfinite(values).all()]
        overflows = [key for key, values in job.values.items() if not np.isfinite(values).all()]
        self.is_complete = self._tolerance is FP32 or not overflows
        """False after an overflow in reduced precision, which makes loss scaling skip the step."""
        if not self.is_complete:
            compared = [key for key in compared if key[0] != "gradient" and key not in overflows]
        self._allowed = self._compute_allowed_errors(compared)
        self.suspects = self._list_differences(self._allowed)

    def investigate(self) -> Finding:
        """Decide whether the suspects are real differences. This runs the network several more times."""
        spread = self._measure_spread()
        different = self._list_differences({key: x + SPREAD_FACTOR * spread[key] for key, x in self._allowed.items()})
        if not different:
            return Finding()
        first = min(different, key=_order_by_computation)
        if first[0] != "gradient":
            return Finding(self._describe(first, self._find_first_block(), different))
        if self._runner.network.alters_gradients:
            return Finding(self._describe(first))
        match self._arbitrate(different):
            case "job":
                return Finding(note=Reason.of("conformance_job_right", difference=self._describe(first)))
            case "neither":
                return Finding(note=Reason.of("conformance_undecided", difference=self._describe(first)))
            case _:
                return Finding(self._describe(first))

    def _compute_allowed_errors(self, quantities: Sequence[Quantity]) -> dict[Quantity, float]:
        tolerance = self._tolerance
        allowed = {}
        largest = max((norm(self._plain[key]) for key in quantities if key[0] == "gradient"), default=0.0)
        for key in quantities:
            size = norm(self._plain[key])
            if key in (LOSS, WEIGHT):
                allowed[key] = tolerance.loss * size
            elif key[0] == "gradient":
                # A gradient that is zero in exact arithmetic consists of rounding errors, and would fail any purely
                # relative tolerance. The floor therefore scales with the largest gradient.
                allowed[key] = tolerance.tensor * size + tolerance.floor * largest
            else:
                # A buffer's tolerance follows its update. Relative to its whole value, a wrong update could pass.
                update = norm(self._plain[key] - self._runner.sketch_unchanged(self._job, key))
                allowed[key] = tolerance.tensor * update + 1e-5 * size
        return allowed

    def _list_differences(self, allowed: Mapping[Quantity, float]) -> list[Quantity]:
        # Unlike `>`, `not <=` counts a NaN as a difference.
        return [key for key, limit in allowed.items() if not norm(self._job.values[key] - self._plain[key]) <= limit]

    def _measure_spread(self) -> dict[Quantity, float]:
        """Return how far rounding errors can move each quantity."""
        changes = (partial(perturb, seed, sign * self._tolerance.perturbation) for seed, sign in PERTURBATIONS)
        trials = [self._runner.run_pass(self._job, change) for change in changes]
        again = self._runner.run_pass(self._job)
        if any(not norm(again[key] - self._plain[key]) <= limit for key, limit in self._allowed.items()):
            return dict.fromkeys(self._allowed, 0.0)  # the network has hidden state, which the trials have advanced
        errors = {key: [norm(trial[key] - self._plain[key]) for trial in trials] for key in self._allowed}
        return {key: float(np.nan_to_num(np.max(each), nan=np.inf)) for key, each in errors.items()}

    def _arbitrate(self, disputed: Sequence[Quantity]) -> str:
        """Return whose derivative finite differences confirm along the disagreement: job, plain, or neither.

        The answer is also plain if they are precise enough and confirm neither, as with `stop_gradient`.
        """
        job = self._job.values
        network = self._runner.network
        if not all(np.isfinite(job[key]).all() for key in disputed):
            return "plain"
        directions: dict[int, Array] = {}
        for key in disputed:
            weights = network.get_values(key[1])
            gap = self._plain[key] - job[key]
            directions[key[1]] = gap / np.abs(gap).max() * max(norm(weights) / weights.size**0.5, 0.01)
        own, plain = (sum(float(each[key] @ directions[key[1]]) for key in disputed) for each in (job, self._plain))
        # Within a quarter of the gap between the two derivatives, a finite difference can confirm at most one side.
        margin = (plain - own) / 4
        error = LOSS_ERROR * norm(self._plain[LOSS])
        # The loss's rounding error is divided by the step size, so too small a step could confirm a side by chance.
        sizes = [size for size in STEP_SIZES if error / size < margin]
        for size in sizes:
            ahead, behind = (self._compute_loss(directions, sign * size) for sign in (1, -1))
            for side, derivative in (("job", own), ("plain", plain)):
                if abs((ahead - behind) / (2 * size) - derivative) < margin:
                    return side
        return "plain" if sizes else "neither"

    def _compute_loss(self, directions: Mapping[int, Array], size: float) -> float:
        def move(index: int, array: Array) -> None:
            if index in directions:
                array += expand_sketch((size * directions[index]).astype(np.float32), array.shape).astype(array.dtype)

        return float(self._runner.run_pass(self._job, move, has_gradients=False)[LOSS][0])

    def _find_first_block(self) -> Reason | None:
        """Describe the job's first block output that no call of that cell returns in plain MindSpore."""
        network = self._runner.network
        found: dict[str, list[Array]] = {}
        paths = {cell: path for path, cell in reversed(network.cells)}
        network.on_output = lambda cell, output: found.setdefault(paths.get(cell, ""), []).extend(_sketch_all(output))
        self._runner.run_pass(self._job, has_gradients=False)
        for output in (item for item in self._job.outputs if found.get(item.block) and item.block != "<loss>"):
            own = np.frombuffer(output.values, np.float32)
            plain = min(found[output.block], key=lambda values: norm(values - own))
            if not norm(plain - own) <= self._tolerance.loss * norm(plain):
                return describe_tensor(Reason.of("conformance_output", name=output.block), own, plain)
        return None

    def _describe(self, key: Quantity, block: Reason | None = None, others: Sequence[Quantity] = ()) -> Reason:
        """Describe a difference. One in the loss also names the first block, or else a parameter, that differs."""
        job = self._job.values
        plain = self._plain
        if key in (LOSS, WEIGHT):
            own, other = (f"{each[LOSS][0] / (each[WEIGHT][0] or 1):.7g}" for each in (job, plain))
            what = Reason.of("conformance_loss", job=own, plain=other)
            gradients = [each for each in others if each[0] == "gradient"]
            if not block and gradients:
                block = self._describe_parameter(max(gradients))
        else:
            what = self._describe_parameter(key)
        place = {"step": self._job.step + 1, "micro_batch": self._job.micro_batch + 1}
        return Reason.of("conformance_difference", what=[what, block] if block else [what], **place)

    def _describe_parameter(self, key: Quantity) -> Reason:
        name = self._runner.network.names[key[1]]
        unchanged = self._runner.sketch_unchanged(self._job, key)
        what = Reason.of("conformance_gradient" if key[0] == "gradient" else "conformance_buffer", name=name)
        count = float(self._plain[WEIGHT][0]) or 1.0
        return describe_tensor(what, *((each[key] - unchanged) / count for each in (self._job.values, self._plain)))


def _order_by_computation(key: Quantity) -> tuple[bool, int]:
    """Sort the gradients last, and in reverse: the backward pass usually reaches the last parameter first."""
    kind, index = key
    return (True, -index) if kind == "gradient" else (False, index)


def _sketch_all(value: Any) -> Iterator[Array]:
    if isinstance(value, Tensor) and value.is_floating_point():
        yield sketch(value.asnumpy())
    elif isinstance(value, tuple | list | dict):
        items = value.values() if isinstance(value, dict) else value
        for item in items:
            yield from _sketch_all(item)
