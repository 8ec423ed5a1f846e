"""What do the cells of a program take, measured on one machine?

The planner (service/planning) chooses layouts by it. It must not measure.
"""

import msgspec


class CellCost(msgspec.Struct, frozen=True):
    """One cell of the network's chain, for one shard."""

    forward: float
    """Seconds to compute it forward."""
    weights: int
    """The bytes of its trainable parameters."""
    gives: int
    """The bytes of what it gives to the next cell."""
    frozen: int = 0
    """The bytes of its other parameters. A pipeline stage needs parameters of either kind."""


class Cost(msgspec.Struct, frozen=True):
    """What a rank takes that holds all cells."""

    cells: tuple[CellCost, ...]
    """A network that cannot be cut counts as one."""
    shard: float
    """Seconds to compute the gradients of one shard."""
    update: float
    """Seconds to apply them."""
    state: int
    """The bytes of the weights and of all that the optimizer keeps."""
    kept: int
    """The bytes that one shard takes while it is computed."""
    sums: int = 0
    """How often it adds with other ranks for a shard, if it shares parts with some."""
    loss: float = 0.0
    """The seconds of `shard` that only the last cell's rank needs, for the loss."""
    crowd: tuple[tuple[float, float], ...] = ()
    """For some numbers of ranks a core how many times as long each takes as alone, in their order."""


class Link(msgspec.Struct, frozen=True):
    """The way between two nodes, as ranks use it."""

    turn: float
    """Seconds until each of two ranks has what the other one sent, however little that is."""
    speed: float
    """So many bytes a second go each way, while both ways are used."""


class Survey(msgspec.Struct, frozen=True):
    """What a program takes."""

    whole: Cost
    parts: int
    """So many ranks may share the parts of its cells."""
    part: Cost | None
    """What each of these then takes; None if there is one."""
    process: int
    """The bytes of a process that has loaded MindSpore, and built nothing."""
    copied: float
    """So many bytes go from one rank to another of the same node in a second."""
    shards: int
    """The job's number of shards."""
    cores: int = 0
    """All ranks share so many; 0: each has as many as it needs."""
    pause: float = 0.0
    """For so many seconds a rank sleeps for a shard in the place of an accelerator's computing."""
    memory: int = 0
    """The bytes that the machine has; 0 if that is not known."""
    has_half_gradients: bool = False
    """Whether sums of gradients take half of their bytes from node to node."""
    has_half_activations: bool = False
    """Whether what cells give takes half of its bytes from stage to stage."""
    link: Link | None = None
    """The way between two nodes of the job; None if it was not measured, as where one node had all ranks."""
    sharding_obstacle: str = ""
    """Why the program supports data parallelism only, if so."""
    tensor_obstacle: str = ""
    """Why its optimizer rules out tensor parallelism, if so."""
