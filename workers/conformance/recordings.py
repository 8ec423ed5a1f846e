"""The records that ranks store for the conformance check, and the verdicts on them. It must not import MindSpore.

Parameters and cells are identified by their index right after `build`, because executors rename and replace them.
Tensors are recorded as count sketches. These are linear, so the parts of a tied or sliced weight can be added.

In place of a sketch, a sample of the values would miss the few nonzero rows of an embedding's gradient, and a norm is
not linear.
"""

from collections import defaultdict
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, Literal

import msgspec
import numpy as np
import xxhash

from workers.common.messages.codes import Code
from workers.common.messages.reason import Json, Reason
from workers.common.storage.checkpoints.lineage import conformance_folder
from workers.common.storage.interface import Storage
from workers.common.wire.protocol import Layout, Work
from workers.common.wire.reports import Verdict
from workers.conformance.samples import Column
from workers.numerics.state import Array

SKETCH_SIZE = 251
"""A prime, so that the rows of a matrix do not align with it. A smaller tensor is recorded exactly."""
DIGEST_ELEMENTS = 256
NUMERIC_TYPES = int, float, np.ndarray, np.generic
SHARED_GENERATORS = -3, -2, -1
DROPOUT, UNIFORM, NORMAL = SHARED_GENERATORS
"""The ids of the generators behind functions such as `ops.dropout`. That of an `nn.Dropout` is its index."""
SAMPLER_MISMATCH = "sampler_mismatch"
"""The metric that a loss with rollouts reports: the mean absolute error of the sampler's log-probabilities."""


class Unchecked(Exception):
    """The comparison cannot be made. The argument says why."""


class WeightsFile:
    """The arrays that a rank stores beside its records."""

    def __init__(self) -> None:
        self.chunks: list[bytes] = []
        self.size = 0

    def append(self, array: Array) -> int:
        """Copy an array, and return its position."""
        self.chunks.append(array.tobytes())
        self.size += array.nbytes
        return self.size - array.nbytes

    def extend(self, other: "WeightsFile") -> int:
        """Add the arrays of another file, and return the position of its first."""
        self.chunks += other.chunks
        self.size += other.size
        return self.size - other.size


class Piece(msgspec.Struct, frozen=True):
    """A parameter, or the slice of it that a rank holds, before a step."""

    parameter: int
    shape: tuple[int, ...]
    axis: int
    offset: int
    digest: int = msgspec.field(name="fingerprint")
    start: int | None
    """The position of the values in the rank's weights file, or None if they are the initial ones."""


class Sketch(msgspec.Struct, frozen=True):
    """One part of a micro-batch's gradient or buffer update. Ranks that record the same slot have equal values."""

    parameter: int
    slot: str
    kind: str
    """"gradient", or the buffer's reduction."""
    values: bytes


class Draws(msgspec.Struct, frozen=True):
    """Consecutive calls of one of Muster's random generators, beginning with `key`."""

    position: tuple[int, ...]
    layer: str
    generator: int
    key: int
    count: int


class GeneratorSegment(msgspec.Struct, frozen=True):
    """A stretch of a pass that drew from the global generators of NumPy or Python."""

    position: tuple[int, ...]
    seed: int
    end: int
    """A digest of the generators' states after it."""


class OutputSketch(msgspec.Struct, frozen=True):
    """The sketch of a block's first floating-point output."""

    call: int
    block: str
    values: bytes


class StoredArray(msgspec.Struct, frozen=True):
    """An array in the rank's weights file. Its position is relative to `Pass.start`."""

    shape: tuple[int, ...]
    dtype: str
    start: int


class Outline(msgspec.Struct, frozen=True):
    """The structure of a block's arguments or result."""

    kind: str
    """tensor, constant, tuple, list, dict, or object for anything else."""
    value: bool | int | float | str | None = None
    """The constant, or the tensor's position among the block's inputs or outputs."""
    children: list["Outline"] = []
    keys: list[int | str] = []


class BlockInput(msgspec.Struct):
    """A tensor among a block's arguments, and the sketch of its gradient."""

    values: StoredArray
    gradient: bytes | None = None


class BlockOutput(msgspec.Struct):
    """A tensor that a block returns. If the block is compared, it has the sketch of its values, and its gradient."""

    shape: tuple[int, ...]
    dtype: str
    values: bytes | None = None
    gradient: StoredArray | None = None


class HeadRecord(msgspec.Struct):
    """A call of the partitions of a `ctx.VocabCrossEntropy`. See reference/heads.py."""

    position: tuple[int, ...]
    block: str
    tokens: list[int]
    """The ones that are compared."""
    token_count: int
    """The number of those that have a label."""
    hidden: StoredArray
    labels: StoredArray
    outputs: StoredArray
    gradient: StoredArray | None = None
    """That of the outputs."""
    hidden_gradient: bytes | None = None
    """The sketch of the rows of `tokens`."""


class BlockRecord(msgspec.Struct):
    """A call of a block. Only one that is compared has `arguments`."""

    call: int
    block: str
    result: Outline
    outputs: list[BlockOutput]
    arguments: Outline | None = None
    inputs: list[BlockInput] = []
    heads: list[HeadRecord] = []


class BlockGradient(msgspec.Struct, frozen=True):
    """The sketch of a weight's gradient in the call at `position`. Of an output head's table, it covers some `rows`."""

    position: tuple[int, ...]
    parameter: int
    values: bytes
    rows: list[int] = []


class BlockSelection(msgspec.Struct, frozen=True):
    """The blocks that are compared in place of whole passes."""

    parameters: dict[str, list[int]]
    """The parameters that each one reads."""
    trained: frozenset[int]
    memory_bytes: int
    """The estimated peak of the reference process."""
    pass_cost: tuple[str, Json | None]
    """The message that says what a whole pass would cost."""


class Pass(msgspec.Struct):
    """What was computed for one micro-batch. Only the last pipeline stage has the loss."""

    micro_batch: int
    samples: int | None = None
    """A digest of the sample columns."""
    loss: tuple[float, float] | None = None
    """The sum and the weight."""
    sketches: list[Sketch] = []
    draws: list[Draws] = []
    segments: list[GeneratorSegment] = []
    outputs: list[OutputSketch] = []
    blocks: list[BlockRecord] = []
    """With a BlockSelection, these replace `sketches` and `outputs`. Only the first tensor-parallel rank has them."""
    block_gradients: list[BlockGradient] = []
    start: int = 0
    """The position of the blocks' arrays in the rank's weights file."""
    columns: list[Column] = []
    """The sample columns, if the job has generated them."""


class StepRecord(msgspec.Struct, frozen=True):
    """The first micro-batches of a step, and the weights that they ran on. Later steps omit the frozen weights."""

    step: int
    pieces: list[Piece]
    passes: list[Pass]


class OptimizerUpdate(msgspec.Struct, frozen=True):
    """One call of the optimizer."""

    step: int
    gradients: list[Piece]
    """The reduced gradients in float32, before clipping and without a loss scale."""
    changes: list[tuple[Piece, bytes]]
    """The sketch of the change of each weight that this rank updated."""
    clipped: list[tuple[Piece, bytes]] = []
    """The sketch of the gradient that the optimizer got for each of these weights, without its own loss scale."""
    is_sampled: bool = False
    """Whether only some weights are recorded."""
    norm: float | None = None
    """The job's norm of all gradients, if only some are recorded."""


class StateTensor(msgspec.Struct, frozen=True):
    """A parameter of the optimizer, in the rank's weights file."""

    shape: tuple[int, ...]
    start: int


class EvaluationRecord(msgspec.Struct, frozen=True):
    """The job's evaluation of some batches, on the weights of the first recorded step."""

    samples: dict[int, int]
    """A digest of the columns, by batch number."""
    metrics: dict[str, float]
    reads_weight: bool | None = None
    """If the evaluation's loss returns a pair of scalars, whether the job reads it as (sum, weight)."""


class WorkerBatch(msgspec.Struct, frozen=True):
    """The batch of one worker of an elastic script, and the random numbers of its pass."""

    worker: int
    columns: list[Column]
    rows: list[str]
    """See Feed.name_rows. Only worker 0 has them."""
    draws: list[Draws]
    segments: list[GeneratorSegment]


class StateRecord(msgspec.Struct, frozen=True):
    """A parameter of an elastic script's training state, between two steps."""

    shape: tuple[int, ...]
    dtype: str
    values: bytes
    """Its sketch in float64, so that the difference of two is the sketch of an update."""
    start: int | None
    """The position of a copy in the rank's weights file."""


class ScriptRecording(msgspec.Struct, frozen=True):
    """Consecutive steps of an elastic script, as one rank has computed them."""

    first_step: int
    steps_total: int
    pass_steps: int
    """The steps of one pass over the data."""
    is_on_cpu: bool
    batches: list[list[WorkerBatch]]
    """By step."""
    states: list[dict[str, StateRecord]]
    """By parameter name, before the first step and after each. Only the rank that computes worker 0 has them."""
    reported: dict[int, list[float | None]]
    """The means of the outputs that the callbacks got, by step index. Only the rank that runs them has any."""


class RankRecording(msgspec.Struct, frozen=True):
    """The records of one model-parallel rank."""

    shapes: list[tuple[int, ...]]
    """The shapes of all parameters of the program."""
    steps: list[StepRecord]
    skip_reason: tuple[str, Json | None] | None = msgspec.field(default=None, name="obstacle")
    """The message that says why there are no steps."""
    updates: list[OptimizerUpdate] = []
    """Consecutive updates, beginning on the weights of the first recorded step."""
    optimizer_state: dict[str, StateTensor] = {}
    """The state before them by name, unless it is the initial one."""
    update_skip_reason: tuple[str, Json | None] | None = msgspec.field(default=None, name="update_obstacle")
    """The message that says why there are no updates."""
    evaluation: EvaluationRecord | None = None
    python_difference: tuple[str, Json | None] | None = None
    """The rank's warning that its graphs differ from the program's Python code, perhaps only in later steps."""
    selection: BlockSelection | None = None
    reads_weight: bool | None = None
    """If the loss returns a pair of scalars, whether the job reads it as (sum, weight)."""
    dropouts: list[int] = []
    """The indices of the dropout layers. They are others on the CPU if the program has cells for each device."""
    sampler_mismatches: dict[int, float | None] = {}
    """With rollouts, the job's own SAMPLER_MISMATCH by step. None if all completions were masked."""
    script: ScriptRecording | None = None
    """Replaces `steps` for an elastic script, since release 0.7.0."""


class ReferenceRequest(msgspec.Struct, frozen=True):
    """The input of a reference process."""

    work: Work
    recording: str
    """The key prefix of the recording."""
    method: Literal["pynative", "streamed", "graph", "blocks", "script"]
    """`streamed` runs only the forward pass, in PyNative mode, on weights in a memory-mapped file."""


@lru_cache(maxsize=64)
def _draw_signs(rows: int) -> Array:
    # A generator without a seed argument would take entropy from the program's `random` (workers/data/seeding.py).
    return np.random.default_rng(rows).integers(0, 2, rows).astype(np.float32) * 2 - 1


def sketch(array: Array, dtype: type = np.float32) -> Array:
    """Return SKETCH_SIZE signed sums of a tensor's elements. Their norm estimates the tensor's."""
    flat: Array = np.asarray(array, dtype).reshape(-1)
    rows, rest = divmod(flat.size, SKETCH_SIZE)
    with np.errstate(all="ignore"):  # loss scaling overflows
        total: Array = _draw_signs(rows) @ flat[: flat.size - rest].reshape(rows, SKETCH_SIZE)
        total[:rest] += flat[flat.size - rest :]
    return total


def expand_sketch(values: Array, shape: tuple[int, ...]) -> Array:
    """Return the tensor whose inner product with any `x` equals that of `values` with `sketch(x)`."""
    rows, rest = divmod(int(np.prod(shape)), SKETCH_SIZE)
    flat: Array = np.concatenate([np.outer(_draw_signs(rows), values).reshape(-1), values[:rest]])
    return flat.reshape(shape)


def select_elements(size: int) -> Array:
    """Return the evenly spaced positions of the elements that a weight's digest covers."""
    return np.arange(0, size, size // DIGEST_ELEMENTS + 1)


def digest_elements(sample: Array, *, has_half_storage: bool = False) -> int:
    """Return the digest of a weight, given those elements. The reference holds a half-stored weight in float32."""
    return xxhash.xxh3_64_intdigest((sample.astype(np.float32) if has_half_storage else sample).tobytes())


def digest_samples(arrays: Sequence[Array]) -> int:
    """Return a digest of a micro-batch's columns."""
    return xxhash.xxh3_64_intdigest(b"".join(xxhash.xxh3_64_digest(array.tobytes()) for array in arrays))


def average_outputs(outputs: Any) -> list[float]:
    """Return the mean of each tensor, array and number among a training cell's outputs."""
    if isinstance(outputs, dict):
        return average_outputs([*outputs.values()])
    if isinstance(outputs, tuple | list):
        return [mean for item in outputs for mean in average_outputs(item)]
    value = outputs.asnumpy() if hasattr(outputs, "asnumpy") else outputs
    return [float(np.asarray(value, np.float64).mean())] if isinstance(value, NUMERIC_TYPES) else []


def average_reported(outputs: Any) -> list[float | None]:
    """Return `average_outputs` of what the job gives its callbacks, with None for a value that it does not compute."""
    if isinstance(outputs, dict):
        return average_reported([*outputs.values()])
    if isinstance(outputs, tuple | list):
        return [mean for item in outputs for mean in average_reported(item)]
    return [None] if getattr(outputs, "muster_is_unknown", False) else [*average_outputs(outputs)]


def list_cells(program: Any) -> list[tuple[str, Any]]:
    """Return the cells of the network and the loss, with their paths."""
    roots = (("", program.network), ("<loss>", program.loss))
    return [
        (f"{prefix}.{path}".strip(".") or "<network>", cell)
        for prefix, root in roots
        if hasattr(root, "cells_and_names")
        for path, cell in root.cells_and_names()
    ]


def name_layout(layout: Layout) -> str:
    """Return the name under which a layout is checked. Optimizer sharding does not affect a pass."""
    parts = [f"tensor={layout.tensor}", f"stages={layout.stages}"]
    if layout.stages > 1:
        parts.append(f"schedule={layout.schedule}")
    if layout.weights > 1:
        parts.append(f"weights={layout.weights}")
    if layout.speeds:
        parts.append(f"speeds={'-'.join(map(str, layout.speeds))}")
    return ",".join(parts)


def locate_recordings(job: str, layout: str = "") -> str:
    """Return the key prefix of a job's recordings, or of those for one layout."""
    return f"{conformance_folder(job)}/evidence/{layout}".rstrip("/")


def locate_recording(job: str, layout: Layout, generation: int, parts: int = 0) -> str:
    """Return the key prefix of one generation's recording. It ends with the number of ranks that contribute."""
    return f"{locate_recordings(job, name_layout(layout))}/{generation}-{parts or layout.network}"


def get_layout(recording: str) -> str:
    """Return the name of the layout in a recording's key prefix."""
    return recording.split("/")[-2]


def count_parts(recording: str) -> int:
    """Return the number of ranks that contribute to a recording."""
    return int(recording.rpartition("-")[2])


def put_rank_recording(
    storage: Storage, recording: str, part: int, recorded: RankRecording, weights: Sequence[bytes]
) -> None:
    """Store a rank's part of a recording."""
    storage.put_stream(f"{recording}/{part}.weights", weights)
    storage.put(f"{recording}/{part}.msgpack", msgspec.msgpack.encode(recorded))


def list_recordings(storage: Storage, job: str) -> list[str]:
    """Return the recordings of which all parts are stored."""
    parts = defaultdict[str, int](int)
    for key in storage.list(locate_recordings(job)):
        parts[key.rpartition("/")[0]] += key.endswith(".msgpack")
    return [recording for recording, count in parts.items() if count == count_parts(recording)]


def read_recording(storage: Storage, recording: str) -> list[RankRecording]:
    """Return the records of each rank. Raises msgspec.DecodeError if one is missing or damaged."""
    keys = (f"{recording}/{part}.msgpack" for part in range(count_parts(recording)))
    return [msgspec.msgpack.decode(storage.read(key) or b"", type=RankRecording) for key in keys]


def make_verdict(layout: str, outcome: str, text: Reason) -> Verdict:
    """Return a verdict that keeps its message's code."""
    return Verdict(layout, outcome, str(text), text.parts)


def skip(layout: str, why: str) -> Verdict:
    """Return the verdict on a layout that was not checked."""
    return make_verdict(layout, "skipped", Reason.of(Code.CONFORMANCE_SKIPPED, why=why))


def put_verdict(storage: Storage, job: str, verdict: Verdict) -> None:
    """Store a layout's verdict, unless it has one, and delete its recordings."""
    storage.put(f"{conformance_folder(job)}/verdicts/{verdict.layout}.json", msgspec.json.encode(verdict))
    if verdict.layout:
        storage.delete_tree(locate_recordings(job, verdict.layout))


def read_verdicts(storage: Storage, job: str) -> dict[str, Verdict]:
    """Return the stored verdicts by layout."""
    stored = map(storage.read, storage.list(f"{conformance_folder(job)}/verdicts"))
    return {item.layout: item for item in (msgspec.json.decode(data, type=Verdict) for data in stored if data)}
