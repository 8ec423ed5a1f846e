"""The startup decision whether a scalar that follows the loss is its weight or a metric, by a test of additivity.

A sum and its weight double when the samples are repeated. A mean and an accuracy do not, and logits get more elements.

No test tells `(loss, term)` from two separate losses, so a mean followed by another loss is trained with a note, and
refused only if the second value could also be a weight.
"""

import logging
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from typing import Any

import numpy as np
from mindspore import Tensor

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.compute.cells.loss_reader import LOSS_KEY, Key, LossReader
from workers.compute.device.arrays import read_tensor
from workers.compute.device.faults import raise_if_fault
from workers.numerics.metrics import name_loss_output
from workers.numerics.sampling import Ids, Sampling
from workers.numerics.state import Array
from workers.program import refuse_name

log = logging.getLogger(__name__)
TOLERANCE = 0.01
SUM_GROWTH = 1.5
"""A first value that grows by this factor with twice the samples is a sum."""
NUDGES = 2.0**-4, 2.0**-4 + 2.0**-16, 2.0**-4 + 2.0**-15
"""Perturbations of the weights, so close to each other that they change a loss but hardly ever a prediction."""
PERCENT = 100
MAX_BATCHES = 4
NOISE = np.random.default_rng(0).standard_normal(4099, np.float32)
SUM = Reason.of("heard_note_sum")


class Variation(Enum):
    """How a value depends on the weights."""

    NONE = auto()
    DISCRETE = auto()
    """As a count or an accuracy does."""
    CONTINUOUS = auto()
    """As a loss does."""


@dataclass(frozen=True, slots=True)
class Returned:
    """What one call of the loss has returned."""

    count: int
    has_scalars: bool
    """Whether a value after the first has one element."""
    has_scalar_tensors: bool
    first: float
    second: float
    is_literal: bool
    """Whether the second value is a Python int."""
    is_named: bool
    """Whether it is a dict. Its first value is then the loss, and it has no second."""
    outputs: frozenset[Key]
    """The tensors that are no scalars."""

    @property
    def is_pair(self) -> bool:
        """Whether these are exactly two scalars without names."""
        return self.count == 2 and self.has_scalars and not self.is_named


@dataclass(frozen=True, slots=True)
class LossForm:
    """Whether the loss is (sum, weight), and notes if that was ambiguous."""

    is_weighted: bool
    notes: tuple[Reason, ...] = ()


Measure = Callable[[Ids, int, float], Returned]
"""Runs the forward pass on samples that are repeated some times, with the weights perturbed by a factor of noise."""


def describe_returned(value: Any) -> Returned:
    """Summarize the return value of a loss that ran as Python."""
    is_named = isinstance(value, dict)
    unnamed = value if isinstance(value, tuple | list) else [value]
    entries: dict[Key, Any] = {LOSS_KEY: None, **value} if is_named else dict(enumerate(unnamed))
    values = [*entries.values()]
    has_scalar_tensors = any(isinstance(item, Tensor) and item.size == 1 for item in values[1:])
    has_scalars = has_scalar_tensors or any(isinstance(item, int | float) for item in values[1:])
    second = values[1] if len(values) > 1 and not is_named else None
    return Returned(
        len(values),
        has_scalars,
        has_scalar_tensors,
        _read_scalar(values[0]),
        _read_scalar(second),
        isinstance(second, int),
        is_named,
        frozenset(key for key, item in entries.items() if isinstance(item, Tensor) and item.size != 1),
    )


def _read_scalar(value: Any) -> float:
    if isinstance(value, Tensor) and value.size == 1:
        return float(read_tensor(value.float()).item())
    return float(value) if isinstance(value, int | float) else math.nan


def perturb(weight: Array, nudge: float) -> Array:
    """Return a weight with noise that varies by element, because a softmax cancels a uniform shift."""
    return np.asarray(weight + np.float32(nudge) * np.resize(NOISE, weight.shape), weight.dtype)


def settle_form(reader: LossReader, measure: Measure, sampling: Sampling) -> LossForm:
    """Fix how a loss is read from now on. Call it once the loss has run for every batch size."""
    if reader.is_script_loss:
        reader.settle(reads_weight=False)
        return LossForm(is_weighted=False)
    if not reader.has_scalars:
        reader.settle(reads_weight=not reader.has_outputs)
        return LossForm(is_weighted=False)

    def measure_outputs(ids: Ids, repeats: int, nudge: float) -> Returned:
        try:
            returned = measure(ids, repeats, nudge)
        except ProgramError as error:  # as from a `collate` that drops repeated samples; it is no verdict on the loss
            raise ValueError("the program does not take these samples") from error
        reader.outputs |= returned.outputs
        return returned

    subject, _, name = reader.who.partition(" ")
    who = Reason.of(subject, name=name)
    batches = [sampling.ids(0, micro_batch) for micro_batch in range(min(MAX_BATCHES, sampling.occupied(0)))]
    form = _try_deciding(partial(decide_form, measure_outputs, batches, who))
    form = form or _try_deciding(partial(decide_fixed_form, measure_outputs, batches[0], who))
    form = form or _guess_form(reader, who)
    reader.settle(reads_weight=form.is_weighted)
    for metric in sorted(map(name_loss_output, reader.scalar_keys)):
        refuse_name(metric)
    return form


def _guess_form(reader: LossReader, who: Reason) -> LossForm:
    """Decide for a loss that runs only in training."""
    if reader.has_read_weight and not reader.has_outputs:
        return LossForm(True, (Reason.of("note_loss_untested", who=who),))
    has_unnamed_scalars = any(isinstance(key, int) for key in reader.scalar_keys)
    return LossForm(False, (Reason.of("note_loss_terms", who=who),) if has_unnamed_scalars else ())


def _try_deciding(decide: Callable[[], LossForm]) -> LossForm | None:
    try:
        return decide()
    except ProgramError:
        raise
    except Exception as error:  # user code may need one batch size, or its training mode; it has run with those
        raise_if_fault(error)
        log.info("the loss does not run on other samples", exc_info=True)
        return None


def decide_form(measure: Measure, batches: Sequence[Ids], who: Reason) -> LossForm:
    """Compare half a micro-batch with the same samples twice. Raise ProgramError if the loss has no valid form."""
    half, once = _select_samples(measure, batches)
    if len(batches[0]) == 1 and _is_count(once):  # two samples may not fit the memory
        return LossForm(is_weighted=True)
    twice = measure(half, 2, 0.0)
    if not twice.is_pair:
        return _decide_terms(partial(measure, half, 1), once, twice, who)
    is_mean = once.first != 0 and _is_close(twice.first, once.first)
    is_sum_and_weight = is_doubled(once.second, twice.second) and not is_mean
    exceeds_sample_count = _is_count(once) and once.second > len(half)  # so it is no count of correct predictions
    if is_sum_and_weight and exceeds_sample_count:
        return LossForm(is_weighted=True)
    variation = _find_variation(partial(measure, half, 1), once)
    if variation is Variation.CONTINUOUS and not is_sum_and_weight and _is_mean(once, twice):
        return LossForm(False, (Reason.of("note_loss_terms", who=who),))
    _refuse_second_loss(variation, once)
    if is_sum_and_weight:
        return _make_weighted_form(variation, who)
    is_constant = once.is_literal and once.second == twice.second and variation is Variation.NONE
    if is_constant and once.second != 0:
        return LossForm(is_weighted=True)
    return _decide_by_growth(once, twice, who)


def _decide_terms(measure: Callable[[float], Returned], once: Returned, twice: Returned, who: Reason) -> LossForm:
    """Decide for values that are no pair of scalars. Raise ProgramError if they begin with a sum and its weight."""
    if not twice.has_scalars:
        return LossForm(is_weighted=False)
    may_be_weighted = twice.has_scalar_tensors and is_doubled(once.second, twice.second) and not _is_mean(once, twice)
    if may_be_weighted and _find_variation(measure, once) is not Variation.CONTINUOUS:
        raise ProgramError(Reason.of("refused_values", who=who, count=twice.count))
    sum_notes = (SUM,) if is_doubled(once.first, twice.first) else ()
    return LossForm(False, (*_list_term_notes(twice, who), *sum_notes))


def _list_term_notes(returned: Returned, who: Reason) -> tuple[Reason, ...]:
    """Return a note if a scalar may be a loss that the user expects to be trained. A dict says which one is."""
    return (Reason.of("note_loss_terms", who=who),) if returned.has_scalars and not returned.is_named else ()


def _make_weighted_form(variation: Variation, who: Reason) -> LossForm:
    return LossForm(True, () if variation is Variation.NONE else (Reason.of("note_loss_weight", who=who),))


def _select_samples(measure: Measure, batches: Sequence[Ids]) -> tuple[Ids, Returned]:
    """Return half a micro-batch and its result. Zeros, as of masked samples, show no growth and are avoided."""
    size = max(1, len(batches[0]) // 2)
    ids = np.concatenate(batches)
    tried = []
    for begin in range(0, min(len(ids) - size + 1, MAX_BATCHES * size), size):
        half = ids[begin : begin + size]
        once = measure(half, 1, 0.0)
        if once.first != 0 and once.second != 0:
            return half, once
        tried.append((half, once))
    return max(tried, key=lambda pair: pair[1].first != 0)


def _decide_by_growth(once: Returned, twice: Returned, who: Reason) -> LossForm:
    weighted = LossForm(True, (Reason.of("note_loss_weight", who=who),))
    if once.first == 0:  # all samples are masked, as pseudo-labels are at first
        return weighted
    if _is_mean(once, twice):
        return LossForm(False, (Reason.of("note_loss_metric", who=who),))
    if twice.second <= once.second:
        raise ProgramError(Reason.of("refused_loss_pair", who=who, second=f"{once.second:.4g}"))
    return weighted


def decide_fixed_form(measure: Measure, ids: Ids, who: Reason) -> LossForm:
    """Decide for a network that takes only one batch size. Raise ProgramError if the scalar may be an accuracy."""
    full = measure(ids, 1, 0.0)
    if not full.is_pair:
        return LossForm(False, _list_term_notes(full, who))
    variation = _find_variation(partial(measure, ids, 1), full)
    _refuse_second_loss(variation, full)
    may_be_accuracy = full.second < 1 or (variation is Variation.DISCRETE and full.second == 1)
    if may_be_accuracy:
        raise ProgramError(Reason.of("refused_loss_pair", who=who, second=f"{full.second:.4g}"))
    return _make_weighted_form(variation, who)


def _refuse_second_loss(variation: Variation, returned: Returned) -> None:
    """Raise ProgramError if the value that would become the weight may as well be a loss."""
    if variation is Variation.CONTINUOUS:
        raise ProgramError(Reason.of("refused_two_losses", weight=f"{returned.second:.4g}"))


def _is_mean(once: Returned, twice: Returned) -> bool:
    return once.first != 0 and twice.first / once.first < SUM_GROWTH


def is_doubled(once: float, twice: float) -> bool:
    """Return whether a value has doubled, up to rounding."""
    return once != 0 and _is_close(twice, 2 * once)


def _is_count(returned: Returned) -> bool:
    """Return whether the second value cannot be the accuracy or the logit of one sample."""
    second = returned.second
    return returned.count == 2 and second.is_integer() and second > 1 and second != PERCENT


def _is_close(value: float, wanted: float) -> bool:
    return math.isclose(value, wanted, rel_tol=TOLERANCE)


def _find_variation(measure: Callable[[float], Returned], usual: Returned) -> Variation:
    """Return how the second value depends on the weights."""
    values: list[float] = [measure(NUDGES[0]).second]
    if not math.isfinite(values[0]) or values[0] == usual.second:
        return Variation.NONE
    values += [measure(nudge).second for nudge in NUDGES[1:]]
    return Variation.CONTINUOUS if _is_continuous(values) else Variation.DISCRETE


def _is_continuous(values: Sequence[float]) -> bool:
    return len(set(values)) == len(values) and not all(value.is_integer() for value in values)
