"""An evaluation's `metrics`, computed on the host from the outputs of all batches in the dataset's order.

One rank computes them with fixed random numbers, so they do not depend on the layout. A startup check runs them on the
warm-up batches.

An error in that check is a mistake, or possibly an effect of few samples and untrained weights. The number of arguments
and the structure of the outputs are the same in every evaluation. They have caused an error if the metric gets past it
with the same values in another structure.
"""

import re
import traceback
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import is_dataclass, replace
from numbers import Number
from typing import Any

import numpy as np
from mindspore import Tensor, train

from workers.common.errors import ProgramError
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason, abridge, kind_of
from workers.common.wire.protocol import Monitor
from workers.compute.device.arrays import is_floating, to_host, to_numpy_type, view_tensor, wrap_array
from workers.compute.device.faults import raise_if_fault
from workers.compute.device.trials import run_trial
from workers.data.evaluation_batches import add_part_names, list_monitored_metrics, name_part_metric
from workers.data.evaluation_outputs import BatchOutputs, concatenate_batches, map_leaves
from workers.data.seeding import preserving_generators, seed_sample
from workers.numerics.metrics import EVALUATION_PREFIX
from workers.numerics.policies.early_stopping import resolve_metric
from workers.numerics.state import Array
from workers.program import Evaluation, evaluates_loss, is_metric_object, refuse_name

MAX_CLASSES = 100
"""A longer array is reported only as its mean."""
MAX_KEYS = 1000
"""The limit on the size of a dict of results."""
Values = dict[str, float]
MISTAKES = AttributeError, ImportError, NameError, TypeError
WRONG_KIND = re.compile(r"a mix of .*continuous|continuous\S* (format )?is not supported|^only integers, slices")
"""scikit-learn's errors for scores in place of classes, and NumPy's for an array in place of a dict."""
MAX_MISSING = 4
"""The most arguments or outputs that are added."""


def read_outputs(outputs: Any) -> Any:
    """Return a host copy of a network's outputs, with 16-bit floats as float32. Raises ProgramError."""
    return map_leaves(_read_leaf, outputs)


def _read_leaf(value: Any) -> Any:
    if is_dataclass(value):
        return read_outputs(vars(value))
    if isinstance(value, Tensor):
        is_empty = 0 in value.shape  # it has no device memory to download
        value = np.empty(value.shape, to_numpy_type(value.dtype)) if is_empty else to_host(view_tensor(value))
    if not isinstance(value, np.ndarray | np.generic | Number):
        raise ProgramError(Reason.of("metric_output_type", type=type(value).__name__))
    array = np.asarray(value)
    is_half = is_floating(array.dtype) and array.itemsize < 4
    return array.astype(np.float32 if is_half else array.dtype, order="C")


def compute_metrics(
    evaluation: Evaluation, batches: Sequence[BatchOutputs], seed: int, poll: Callable[[], None]
) -> list[Values]:
    """Return the values of each metric, over all batches and over each named part. Raises ProgramError."""
    by_part = defaultdict(list, {"": sorted(batches, key=lambda batch: batch.number)})
    for batch in by_part[""]:
        if batch.part:
            by_part[batch.part].append(batch)
    results = []
    for name, metric in (evaluation.metrics or {}).items():
        for part, selected in by_part.items():
            poll()
            values = _compute_metric(name, part, metric, selected, seed)
            results.append({name_part_metric(key, part): value for key, value in values.items()} if part else values)
    return results


def merge_metrics(evaluation: Evaluation, from_sums: Values, results: Sequence[Values]) -> Values:
    """Add `results` to the prefixed metrics `from_sums`. Raises ProgramError for an invalid or repeated name."""
    merged = dict(from_sums)
    replaceable = set(from_sums) if evaluation.sums is None else set()  # a metric named "loss" replaces the default
    for values in results:
        for name, value in values.items():
            refuse_name(name)
            reported = EVALUATION_PREFIX + name
            if reported in merged and reported not in replaceable:
                raise ProgramError(Reason.of("metric_name_taken", name=repr(name)))
            replaceable.discard(reported)
            merged[reported] = value
    return merged


def _compute_metric(
    name: str, part: str, metric: Any, batches: Sequence[BatchOutputs], seed: int, padding: int = 0
) -> Values:
    arguments = () if is_metric_object(metric) else concatenate_batches(name, batches)
    try:
        with preserving_generators():
            seed_sample(seed)
            result = metric(*arguments) if arguments else _update_metric(metric, batches, padding)
    except Exception as error:  # user code may raise anything
        raise_if_fault(error)
        label = repr(name_part_metric(name, part) if part else name)
        raise ProgramError(Reason.of(Code.METRIC_FAILED, name=label, why=f"{type(error).__name__}: {error}")) from error
    return _name_values(name, result)


def _update_metric(metric: Any, batches: Sequence[BatchOutputs], padding: int) -> Any:
    """Return an object's result. `update` gets its last argument `padding` more times."""
    metric.clear()
    for batch in batches:
        if inputs := _select_inputs(metric, batch):
            metric.update(*map_leaves(lambda array: wrap_array(np.array(array)), inputs + inputs[-1:] * padding))
    return metric.eval()


def _select_inputs(metric: Any, batch: BatchOutputs) -> tuple[Any, ...]:
    """Return the arguments of `update`. `set_indexes` selects among the separate outputs, followed by the labels."""
    if _reads_loss(metric):
        return () if batch.loss is None else (np.float32(batch.loss),)
    outputs = batch.outputs
    if getattr(metric, "indexes", None) and isinstance(outputs, tuple | list | dict):
        return *(outputs.values() if isinstance(outputs, dict) else outputs), batch.labels
    return outputs, batch.labels


def _reads_loss(metric: Any) -> bool:
    return isinstance(metric, train.Loss) and not metric.indexes


def _name_values(name: str, result: Any) -> Values:
    """Return a metric's result as scalars by name. Raises ProgramError if it has no such form."""
    if isinstance(result, Mapping):
        if len(result) > MAX_KEYS:
            raise ProgramError(Reason.of("metric_too_many_values", name=repr(name), count=len(result), most=MAX_KEYS))
        return {f"{name}/{key}": _read_result(f"{name}/{key}", item, 0).item() for key, item in result.items()}
    array = _read_result(name, result, 1)
    if array.ndim == 0:
        return {name: array.item()}
    classes = array.tolist() if len(array) <= MAX_CLASSES else []
    mean = float(array.mean()) if len(array) else np.nan
    return {name: mean} | {f"{name}/{index}": value for index, value in enumerate(classes)}


def _read_result(name: str, result: Any, most_dimensions: int) -> Array:
    """Return a result in float64. A tuple is refused: its items are different quantities, whose mean says nothing."""
    value = _read_leaf(result) if isinstance(result, Tensor) else result
    if isinstance(value, list) and all(isinstance(item, Number | np.generic) for item in value):
        value = np.array(value)
    what = type(result).__name__
    if isinstance(value, np.ndarray | np.generic | Number):
        array = np.asarray(value)
        if array.dtype.kind in "biuf" and array.ndim <= most_dimensions:
            return array.astype(np.float64)
        what = f"{array.dtype.name}{list(array.shape)}"
    raise ProgramError(Reason.of("metric_result", name=repr(name), what=what))


def check_metrics(evaluation: Evaluation, batches: Sequence[BatchOutputs], monitor: Monitor | None) -> list[Reason]:
    """Run each metric on the warm-up batches. Raise ProgramError for a mistake, and return notes on what stays open."""
    notes = []
    results = {}
    for name, metric in (evaluation.metrics or {}).items():
        _refuse_unsupported(evaluation, name, metric)
        result = _try_repeatedly(name, metric, batches)
        if isinstance(result, Reason):
            notes.append(Reason.of("note_metric_unchecked", why=result))
        else:
            results[name] = result
    from_sums = {EVALUATION_PREFIX + name: 0.0 for name in add_part_names(evaluation.names, evaluation.dataset)}
    names = add_part_names([name for values in results.values() for name in values], evaluation.dataset)
    reported = merge_metrics(evaluation, from_sums, [{name: 0.0} for name in names])
    if monitor is not None:
        notes += _check_monitor(monitor, evaluation, results, reported)
    return notes


def _refuse_unsupported(evaluation: Evaluation, name: str, metric: Any) -> None:
    if isinstance(metric, train.ROC):  # on few samples, it may fail before it returns its curves
        raise ProgramError(Reason.of("metric_result", name=repr(name), what="tuple"))
    if _reads_loss(metric) and not evaluates_loss(evaluation):
        raise ProgramError(Reason.of("metric_needs_loss", name=repr(name)))


def _try_repeatedly(name: str, metric: Any, batches: Sequence[BatchOutputs]) -> Values | Reason:
    """Return a metric's values, or why it has failed. Raises ProgramError if they depend on earlier calls.

    Two inputs alternate, because a running maximum would not change on one.
    """
    mislabelled = [replace(batch, labels=np.roll(batch.labels, 1, axis=0)) for batch in batches]
    first = _try_metric(name, metric, batches)
    if isinstance(first, Reason):
        return first
    second = run_trial(lambda: _compute_metric(name, "", metric, mislabelled, 0))
    if second is None:  # the error may have kept the metric from resetting itself
        run_trial(lambda: _compute_metric(name, "", metric, batches, 0))
    third = _try_metric(name, metric, batches)
    fourth = second and run_trial(lambda: _compute_metric(name, "", metric, mislabelled, 0))
    if repr((first, second)) != repr((third, fourth)):
        raise ProgramError(Reason.of("metric_not_repeatable", name=repr(name)))
    return first


def _try_metric(name: str, metric: Any, batches: Sequence[BatchOutputs]) -> Values | Reason:
    """Return a metric's values, or its failure if that may be due to the few samples or the untrained weights."""
    try:
        return _compute_metric(name, "", metric, batches, 0)
    except ProgramError as error:
        reason = Reason.from_error(error)
        cause = error.__cause__
        if kind_of(reason) != Code.METRIC_FAILED or cause is None:
            raise
        lacks_inputs = _lacks_inputs(metric, batches, cause)
        outputs = batches[0].outputs
        can_separate = getattr(metric, "indexes", ()) is None and isinstance(outputs, tuple | list | dict)
        if lacks_inputs and can_separate:
            indexes = str([*range(len(outputs) + 1)])
            raise ProgramError(Reason.of("metric_more_inputs", name=repr(name), indexes=indexes)) from cause
        if lacks_inputs or is_mistake(metric, cause) or _needs_other_outputs(metric, batches, cause):
            raise
        return reason


def _lacks_inputs(metric: Any, batches: Sequence[BatchOutputs], error: BaseException) -> bool:
    """Return whether `update` has failed because it reads more arguments than it gets."""
    paddings = range(1, MAX_MISSING + 1) if is_metric_object(metric) else ()
    return any(gets_past(error, _find_error(metric, batches, padding)) for padding in paddings)


def _needs_other_outputs(metric: Any, batches: Sequence[BatchOutputs], error: BaseException) -> bool:
    """Return whether a metric has failed because of the outputs' shape, number or keys."""
    rows = batches[0].samples if is_metric_object(metric) else sum(batch.samples for batch in batches)
    varied = ([replace(batch, outputs=each) for each in vary_structure(batch.outputs, error)] for batch in batches)
    errors = (_find_error(metric, each) for each in zip(*varied, strict=False))
    return is_shape_mismatch(error, batches[0], rows) or any(gets_past(error, other) for other in errors)


def _find_error(metric: Any, batches: Sequence[BatchOutputs], padding: int = 0) -> BaseException | None:
    """Return what a metric itself raises, if anything."""
    try:
        _compute_metric("", "", metric, batches, 0, padding)
    except ProgramError as error:
        return error.__cause__
    return None


def _check_monitor(
    monitor: Monitor, evaluation: Evaluation, results: Mapping[str, Values], reported: Values
) -> list[Reason]:
    """Raise ProgramError if the monitored name cannot exist. The whole set may have more keys or classes."""
    candidates = list_monitored_metrics(monitor, evaluation)
    wanted = {monitor.metric, EVALUATION_PREFIX + monitor.metric}
    has_failed = not results.keys() >= set(candidates)
    if has_failed or not wanted.isdisjoint(reported):
        return []
    names = [EVALUATION_PREFIX + each for name in candidates for each in results[name]]
    is_scalar = all([*results[name]] == [name] for name in candidates)
    lacks_key = any(EVALUATION_PREFIX + name in wanted for name in candidates)
    if is_scalar or lacks_key:
        resolve_metric(monitor, reported)
    return [Reason.of("note_monitor_unseen", name=repr(monitor.metric), names=abridge(names))]


def is_mistake(metric: Any, error: BaseException) -> bool:
    """Return whether more samples or trained weights are not expected to remove this kind of error."""
    if type(metric).__module__.startswith("mindspore."):  # they validate each batch's shapes, and index its inputs
        return isinstance(error, (*MISTAKES, ValueError, IndexError))
    is_wrong_kind = bool(WRONG_KIND.search(str(error)))
    return is_wrong_kind or (isinstance(error, MISTAKES) and not isinstance(error, UnboundLocalError))


def is_shape_mismatch(error: BaseException, batch: BatchOutputs, rows: int) -> bool:
    """Return whether NumPy could not broadcast `rows` rows of the outputs with their labels."""
    if not isinstance(batch.outputs, np.ndarray) or "could not be broadcast" not in str(error):
        return False
    shapes = [str((rows, *array.shape[1:])).replace(" ", "") for array in (batch.outputs, batch.labels)]
    return sorted(str(error).split()[-2:]) == sorted(shapes)


def vary_structure(outputs: Any, error: BaseException) -> Iterator[Any]:
    """Yield the outputs with the key that `error` misses, or as tuples of other lengths with the same last item."""
    if isinstance(outputs, dict) and outputs and isinstance(error, KeyError):
        yield dict.fromkeys(error.args[:1], [*outputs.values()][-1]) | outputs
    elif isinstance(outputs, tuple) and "too many values to unpack" in str(error):
        yield from (outputs[:count] + outputs[-1:] for count in range(len(outputs) - 1))
    elif isinstance(outputs, tuple) and re.search("tuple index|not enough values to unpack", str(error)):
        yield from (outputs + outputs[-1:] * count for count in range(1, MAX_MISSING + 1))


def gets_past(error: BaseException, other: BaseException | None) -> bool:
    """Return whether a run that has ended with `other` got past the line that has raised `error`."""
    if other is None:
        return True
    first, second = ([*traceback.walk_tb(each.__traceback__)] for each in (error, other))
    for (frame, line), (other_frame, other_line) in zip(first, second, strict=False):
        if frame.f_code is not other_frame.f_code:
            return False
        if line != other_line:
            return other_line > line
    return len(second) >= len(first) and type(other) is not type(error)
