"""One step of the script's own training cell for all workers, and its comparison with the job's step.

Every step begins with the job's state, so rounding errors never accumulate. A difference above the fixed tolerance
counts only if it also exceeds what perturbations of the weights and inputs at the level of rounding errors cause.
"""

import copy
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, partial
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import Parameter, Tensor, nn

from workers.common.messages.reason import Reason
from workers.compute.internals.helpers import list_helper_parameters
from workers.conformance.recordings import NUMERIC_TYPES, StateRecord, Unchecked, WorkerBatch, average_outputs, sketch
from workers.conformance.reference.findings import (
    PERTURBATIONS,
    SPREAD_FACTOR,
    Change,
    Tolerance,
    describe_tensor,
    norm,
    perturb,
)
from workers.conformance.samples import unpack_columns
from workers.conformance.script_reference.draws import JobDraws
from workers.conformance.script_reference.group import Group
from workers.numerics.state import Array

MAX_ROUNDS = 6
"""A chain of collectives, each of which needs the result of the one before, takes one round more than its length."""
ROUNDING_STEPS = 4
"""How many units in the last place an update may round a value differently."""
PRECISIONS = {"float16": 2.0**-10, "bfloat16": 2.0**-7, "float32": 2.0**-23, "float64": 2.0**-23}
MIN_DISTANCE = 1e-30
"""Smaller differences do not count, because a device may flush subnormal numbers to zero."""
MIN_OUTPUT_DISTANCE = 1e-6
NUMBERED = re.compile(r"(.*#)(\d+)")
"""MindSpore numbers unnamed parameters with a process-wide counter."""
Quantity = str | int
"""The name of a parameter for its update, or the position of an output."""
Values = dict[Quantity, Array]


@dataclass(frozen=True, slots=True)
class StepResult:
    """What the cell has computed."""

    values: Values
    """The means over the workers. An update is a sketch."""
    by_worker: Array
    """The means of each worker's outputs."""
    outputs: Any
    """What worker 0 has returned."""


class PlainCell:
    """A script's training cell. `call` runs it, and `names` are those of the job's state."""

    def __init__(self, cell: nn.Cell, call: Callable[..., Any], group: Group, names: Iterable[str]) -> None:
        self._call = call
        self._group = group
        self._parameters = [*cell.get_parameters(), *list_helper_parameters(cell)]
        cells = [each for _, each in cell.cells_and_names()]
        self._own_cells = [each for each in cells if not type(each).__module__.startswith("mindspore.")]
        optimizers = (each for each in cells if isinstance(each, nn.Optimizer))
        self.weights = list({id(item): item for each in optimizers for item in each.parameters}.values())
        self.state = _match_names(self._parameters, names)
        """The parameters that the job has too, by its names."""
        self.has_python_state = False
        """Whether a step has changed an attribute of one of the script's cells."""
        self._arrays: list[Array] = []
        self._attributes: list[dict[str, Any]] = []

    def hold_state(self) -> None:
        """Make the present state the start of every following `run`."""
        self._arrays = [np.array(item.asnumpy()) for item in self._parameters]
        self._attributes = [_copy_attributes(vars(cell)) for cell in self._own_cells]

    def run(self, batches: Sequence[WorkerBatch], draws: JobDraws, change: Change | None = None) -> StepResult:
        """Run one step, after an optional change of the weights and the batches. Raises Unchecked."""
        arrays = self._arrays if change is None else self._change_weights(change)
        pairs = zip(self._parameters, arrays, strict=True)
        before = {id(item): sketch(array, np.float64) for item, array in pairs}
        self._group.begin_step()
        for _ in range(MAX_ROUNDS):
            totals = {name: np.zeros_like(before[id(item)]) for name, item in self.state.items()}
            outputs = []
            for batch in batches:
                self._restore(arrays)
                outputs.append(self._run_worker(batch, draws, change))
                for name, item in self.state.items():
                    totals[name] += sketch(item.asnumpy(), np.float64) - before[id(item)]
            if self._group.end_round():
                by_worker = np.array([*map(average_outputs, outputs)])
                values: Values = dict(enumerate(by_worker.mean(0)[:, None]))
                values.update((name, total / len(batches)) for name, total in totals.items())
                return StepResult(values, by_worker, outputs[0])
        raise Unchecked(Reason.of("conformance_script_rounds"))

    def _run_worker(self, batch: WorkerBatch, draws: JobDraws, change: Change | None) -> Any:
        columns = unpack_columns(batch.columns)
        for number, column in enumerate(columns if change is not None else (), 1):
            change(-number, column)  # type: ignore[misc]
        draws.begin(batch)
        with self._group.running_worker():
            outputs = map_outputs(_copy_output, self._call(*map(Tensor, columns)))
            draws.end()
        for cell, attributes in zip(self._own_cells, self._attributes, strict=True):
            numbers = ((name, value) for name, value in attributes.items() if isinstance(value, int | float | Tensor))
            self.has_python_state |= any(vars(cell).get(name) is not value for name, value in numbers)
        return outputs

    def _change_weights(self, change: Change) -> list[Array]:
        weights = set(map(id, self.weights))
        arrays = [array.copy() for array in self._arrays]
        for index, item in enumerate(self._parameters):
            if id(item) in weights:
                change(index, arrays[index])
        return arrays

    def _restore(self, arrays: Sequence[Array]) -> None:
        for item, array in zip(self._parameters, arrays, strict=True):
            write_parameter(item, array)
        for cell, attributes in zip(self._own_cells, self._attributes, strict=True):
            vars(cell).update(_copy_attributes(attributes))


@dataclass(frozen=True, slots=True)
class JobStep:
    """What the job has recorded of a step."""

    batches: Sequence[WorkerBatch]
    before: Mapping[str, StateRecord]
    after: Mapping[str, StateRecord]
    reported: Sequence[float | None] | None
    """None if the callbacks were not called for this step."""


class StepComparison:
    """A step of the job, and `plain`, the same in plain MindSpore. `rerun` repeats that after a change."""

    def __init__(
        self, job: JobStep, plain: StepResult, rerun: Callable[[Change | None], StepResult], tolerance: Tolerance
    ) -> None:
        self._plain = plain
        self._rerun = rerun
        self._tolerance = tolerance
        self._job: Values = {}
        self._allowed: dict[Quantity, float] = {}
        for key, values in plain.values.items():
            if isinstance(key, str):
                after = read_sketch(job.after[key])
                self._job[key] = after - read_sketch(job.before[key])
                rounding = ROUNDING_STEPS * PRECISIONS.get(job.after[key].dtype, 0.0) * norm(after)
                self._allowed[key] = tolerance.tensor * norm(values) + rounding + MIN_DISTANCE
            elif job.reported is not None and key < len(job.reported) and job.reported[key] is not None:
                self._job[key] = np.array([job.reported[key]])
                self._allowed[key] = tolerance.loss * norm(values) + MIN_OUTPUT_DISTANCE

    def allow_range_of_workers(self, *, is_custom: bool) -> None:
        """Accept an output between the workers' own if its type rounds their mean, or a custom cell computes it."""
        outputs: list[Any] = []
        map_outputs(outputs.append, self._plain.outputs)
        for position, values in enumerate(self._plain.by_worker.T):
            if position in self._job and (is_custom or getattr(outputs[position], "dtype", None) != ms.float32):
                self._allowed[position] += float(np.abs(values - values.mean()).max())

    def is_overflow(self, weights: Iterable[str]) -> bool:
        """Return whether only one side has skipped the update or overflowed, as rounding may decide in 16 bits."""
        names = list(weights)
        sides = self._job, self._plain.values
        skips = [not any(side[name].any() for name in names) for side in sides]
        return skips[0] != skips[1] or not all(np.isfinite(x).all() for side in sides for x in side.values())

    def find_difference(self) -> Reason | None:
        """Return the first difference that rounding does not explain. This may run the step four more times."""
        spread = dict.fromkeys(self._job, 0.0)
        for seed, sign in PERTURBATIONS:
            if self._find_excess(spread) is None:
                return None
            trial = self._rerun(partial(perturb, seed, sign * self._tolerance.perturbation)).values
            for key, values in spread.items():
                distance = norm(trial[key] - self._plain.values[key])
                spread[key] = max(values, np.inf if np.isnan(distance) else distance)
        found = self._find_excess(spread)
        return None if found is None else self._describe(found)

    def is_repeatable(self) -> bool:
        """Return whether the step gives its result again. It does not if it has state outside the cell."""
        again = self._rerun(None).values
        return not any(norm(again[key] - self._plain.values[key]) > limit for key, limit in self._allowed.items())

    def _find_excess(self, spread: Mapping[Quantity, float]) -> Quantity | None:
        """A result that is not finite in plain MindSpore has no tolerance, and is left out."""
        for key, job in self._job.items():
            plain = self._plain.values[key]
            if np.isfinite(plain).all() and not norm(job - plain) <= self._allowed[key] + SPREAD_FACTOR * spread[key]:
                return key
        return None

    def _describe(self, key: Quantity) -> Reason:
        job = self._job[key]
        plain = self._plain.values[key]
        if isinstance(key, int):
            return Reason.of("conformance_script_output", number=key + 1, job=f"{job[0]:.7g}", plain=f"{plain[0]:.7g}")
        return describe_tensor(Reason.of("conformance_script_change", name=key), job, plain)


def read_sketch(record: StateRecord) -> Array:
    """Return the sketch of a recorded parameter."""
    return np.frombuffer(record.values, np.float64)


def write_parameter(parameter: Parameter, array: Array) -> None:
    """Write into a parameter's memory."""
    parameter.asnumpy()[...] = array


def write_data_in_place(parameters: Iterable[Parameter]) -> None:
    """Make `set_data` keep the memory of these parameters, as the job declares.

    MindSpore gives them other memory instead. In PyNative mode, a compiled optimizer then no longer updates them.
    """
    kept = set(map(id, parameters))
    replace_memory = Tensor.assign_value

    def assign_value(tensor: Tensor, value: Tensor) -> Tensor:
        if id(tensor) not in kept or tensor.shape != value.shape:
            return replace_memory(tensor, value)
        write_parameter(tensor, value.asnumpy())
        return tensor

    Tensor.assign_value = assign_value


def _copy_output(output: Any) -> Any:
    return Tensor(np.array(output.asnumpy())) if isinstance(output, Tensor) else copy.copy(output)


def fill_output(like: Any, mean: float) -> Any:
    """Return a tensor, an array or a number like the given one, with `mean` in each element."""
    if isinstance(like, Tensor):
        return Tensor(np.full(like.shape, mean), like.dtype)
    return np.full_like(like, mean) if isinstance(like, np.ndarray) else type(like)(mean)


def map_outputs(convert: Callable[[Any], Any], outputs: Any) -> Any:
    """Return a cell's outputs with each tensor, array and number converted, in the order of `average_outputs`."""
    if isinstance(outputs, dict):
        return {key: map_outputs(convert, item) for key, item in outputs.items()}
    if isinstance(outputs, tuple | list):
        return tuple(map_outputs(convert, item) for item in outputs)
    return convert(outputs) if isinstance(outputs, (Tensor, *NUMERIC_TYPES)) else outputs


def _match_names(parameters: Sequence[Parameter], names: Iterable[str]) -> dict[str, Parameter]:
    """Match parameters by name, and unnamed ones by the order of their creation."""
    own = {item.name: item for item in parameters}
    names = list(names)
    matched = {name: own[name] for name in names if name in own and not NUMBERED.fullmatch(name)}
    theirs, ours = (sorted(filter(NUMBERED.fullmatch, each), key=_read_number) for each in (names, own))
    return matched | (
        {job: own[name] for job, name in zip(theirs, ours, strict=True)} if len(theirs) == len(ours) else {}
    )


def _read_number(name: str) -> tuple[int, str]:
    prefix, _, number = name.rpartition("#")
    return int(number), prefix


def _copy_attributes(attributes: Mapping[str, Any]) -> dict[str, Any]:
    """Return the attributes in which a script's cell may count or accumulate."""
    kinds = int, float, list, dict, tuple, np.ndarray, Tensor, type(None)
    own = ((name, value) for name, value in attributes.items() if name not in _list_cell_attributes())
    kept = {name: value for name, value in own if isinstance(value, kinds)}
    return {name: copy.copy(x) if isinstance(x, list | dict | np.ndarray) else x for name, x in kept.items()}


@cache
def _list_cell_attributes() -> frozenset[str]:
    return frozenset(vars(nn.Cell())) | frozenset(dir(nn.Cell))
