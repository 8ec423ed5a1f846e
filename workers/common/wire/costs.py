"""Data types of a program's cost profile: measured times and memory sizes for the planner (service/planning)."""

import msgspec


class CellCost(msgspec.Struct, frozen=True):
    """The cost of one top-level cell per micro-batch."""

    forward: float
    """Forward pass time in seconds."""
    weights: int
    """The bytes of its trainable parameters."""
    gives: int
    """Output size in bytes."""
    frozen: int = 0
    """The bytes of its other parameters. A pipeline stage needs parameters of either kind."""
    backward: float = 0.0
    """Backward pass time in seconds. Not measured in graph mode."""


class Cost(msgspec.Struct, frozen=True):
    """The cost of running all cells on one rank."""

    cells: tuple[CellCost, ...]
    """A network that cannot be pipelined counts as one cell."""
    micro_batch: float = msgspec.field(name="shard")
    """Forward and backward time per micro-batch, in seconds."""
    update: float
    """Optimizer step time in seconds."""
    state: int
    """Size of the weights and optimizer state in bytes."""
    kept: int
    """Activation memory per micro-batch in bytes."""
    sums: int = 0
    """Tensor-parallel all-reduces per micro-batch."""
    loss: float = 0.0
    """Seconds of `micro_batch` spent in the loss, which only the last stage computes."""
    crowd: tuple[tuple[float, float], ...] = ()
    """CPU contention, as sorted pairs of ranks per core and slowdown factor."""


class Link(msgspec.Struct, frozen=True):
    """The measured link between two nodes."""

    turn: float
    """Latency of an empty bidirectional exchange, in seconds."""
    speed: float
    """Bandwidth per direction under bidirectional load, in bytes per second."""


class Survey(msgspec.Struct, frozen=True):
    """A program's cost profile."""

    whole: Cost
    parts: int
    """The maximum tensor-parallel degree."""
    part: Cost | None
    """The cost per rank at that degree, or None if the degree is 1."""
    process: int
    """Baseline memory in bytes of a process that has only imported MindSpore."""
    copied: float
    """Intra-node bandwidth in bytes per second."""
    shards: int
    """Micro-batches per step."""
    cores: int = 0
    """The number of cores that all ranks share. 0 means no contention."""
    pause: float = 0.0
    """Seconds of sleep per micro-batch that simulate accelerator time."""
    memory: int = 0
    """The machine's memory in bytes, or 0 if unknown."""
    has_half_gradients: bool = False
    """Whether gradients are sent between nodes as bfloat16."""
    has_one_bit_gradients: bool = False
    """Whether gradients are sent between nodes as 1-bit codes, one set per micro-batch."""
    has_half_activations: bool = False
    """Whether activations are sent between stages as float16."""
    link: Link | None = None
    """The inter-node link, or None if it was not measured, as in a single-node job."""
    sharding_obstacle: str = ""
    """Why the program supports data parallelism only, if so."""
    tensor_obstacle: str = ""
    """Why its optimizer rules out tensor parallelism, if so."""
    blocks: str = ""
    """In blocks and eager mode: the serialized `BlockProfile` (workers/memory/estimate.py)."""
    limit: int = 0
    """The bytes per rank that stage boundaries respect: `device_memory` or the spec's `resources.memory`, or 0."""
    device_memory: int = 0
    """A rank's share of its accelerator's memory in bytes, or 0 on CPUs."""
