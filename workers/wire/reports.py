"""What do ranks and their hosts report to the control plane?

Hosts may be older than their controller, so fields keep their names, and new ones have defaults. It must not act.
"""

import msgspec

from workers.wire.costs import Survey
from workers.wire.protocol import Layout

Counts = dict[str, float]


class Failure(msgspec.Struct, frozen=True):
    """Why a rank cannot go on."""

    kind: str
    """One of

    - 'user': the program's fault, never tried again;
    - 'step': an exception within a step;
    - 'storage': a disk that is full or away, or a machine on which nothing starts; tried again;
    - 'muster': Muster's own fault, never tried again.
    """
    summary: str
    traceback: str
    step: int


class Lost(msgspec.Struct, frozen=True):
    """The peers that a rank lost, and why."""

    ranks: tuple[int, ...]
    why: str
    is_cut: bool = False
    """Whether they could not be reached; otherwise they closed their connections."""


class Restored(msgspec.Struct, frozen=True):
    """The checkpoint from which a rank started."""

    lineage: int
    """Its number; 0: the rank started from the beginning."""
    step: int
    skipped: tuple[str, ...]
    """Newer checkpoints that did not verify, each with the reason."""


class Result(msgspec.Struct, frozen=True):
    """What a finished job left. The end record in the storage says the same."""

    steps: int
    samples: int
    evaluation: Counts
    weights_sha256: str
    ledger: str
    checkpoint: int


class RankReport(msgspec.Struct, frozen=True):
    """What a rank process reports about itself; each report replaces the one before."""

    state: str = "starting"
    generation: int = 0
    step: int = 0
    """Committed steps: all ranks have applied them."""
    applied: int = 0
    """Steps that this rank has applied."""
    entered: int = 0
    """The committed steps with which it entered generation `lived`."""
    lived: int = 0
    """The last generation in which it trained."""
    steps_total: int = 0
    epoch: int = 0
    samples: int = 0
    address: str = ""
    pid: int = 0
    probe: dict[str, str] = {}
    numeric_class: dict[str, str] = {}
    seconds: Counts = {}
    metrics: Counts = {}
    restored: Restored | None = None
    saved: int = 0
    """The newest lineage number this rank published."""
    saved_step: int = -1
    """The newest step that has a published checkpoint, as far as this rank knows, whichever rank published it."""
    step_seconds: float = 0.0
    """The median of this generation's last steps; 0 until there are some."""
    shard_seconds: float = 0.0
    """What one shard takes this rank, likewise."""
    reduce_seconds: float = 0.0
    """What adding with other ranks takes of a step, likewise, with waiting for the slowest of them."""
    bubble_seconds: float = 0.0
    """What waiting for the stages beside its own takes of a step, likewise."""
    notice: str = ""
    """Why this rank was told to leave; empty if it was not."""
    trouble: str = ""
    """What keeps this healthy rank from its work, as a storage that refuses writes."""
    lost: Lost | None = None
    failure: Failure | None = None
    result: Result | None = None
    load: float = 0.0
    """The share of its copy of the network that it computes, by what cells took at the start; 0 if it did not say."""
    profiled: int = 0
    """The newest profile of which it has given its part."""
    notes: tuple[str, ...] = ()
    """What the program's author should know: things that train otherwise than they may think."""


class Record(msgspec.Struct, frozen=True, tag="record"):
    """Something that the store keeps for good.

    What `name` and `value` hold depends on `kind`:

    - 'metric': the metric's name and value;
    - 'reading': the same, of a script: a step that is made again may give another value;
    - 'epoch': the digest of the epoch's ledger, and the epoch;
    - 'checkpoint': nothing, and its lineage number;
    - 'resume', 'rerun': the text of an event about how a script continues after a restart;
    - 'line': a line of output, and its time in seconds since 1970.
    """

    kind: str
    generation: int
    step: int
    name: str
    value: float


class Exit(msgspec.Struct, frozen=True):
    """How a rank process ended: a code, or the number of the signal that ended it."""

    code: int | None
    signal: int | None
    out_of_memory: bool
    tail: str


class Stuck(msgspec.Struct, frozen=True):
    """What seems wrong with a rank that makes no progress."""

    how: str
    """'stopped' by a signal, 'idle' (it uses no CPU time), 'busy' (it does), 'waiting' for its peers, or 'silent' (its
    host cannot be reached).
    """
    phase: str
    """The part of a step in which it is (activity.py)."""
    step: int
    seconds: float
    """For how long."""
    is_certain: bool = False
    """Whether it has lasted so long that no slow disk explains it."""
    stack: str = ""
    """The stacks of its threads, and the last lines it wrote."""


class Health(msgspec.Struct, frozen=True):
    """What a host measured of its node before it started a rank: the seconds of four short tests."""

    compute: float
    memory: float
    disk: float
    storage: float
    wrong: str = ""
    """Why no rank may run there; empty if one may."""
    apart: str = ""
    """Why a rank there could not work with those that train already, which may be the others' fault."""


class Usage(msgspec.Struct, frozen=True):
    """What a rank's whole process tree uses now: cores, and bytes of memory."""

    cpu: float
    memory: int


class Standby(msgspec.Struct, frozen=True):
    """A rank beside a host's own, built for the layout that the job is to take."""

    layout: Layout
    seat: int
    rank: RankReport = RankReport()
    exit: Exit | None = None


class HostReport(msgspec.Struct, frozen=True):
    """What a host reports about its rank."""

    host: int
    seq: int
    """Counts the reports with news."""
    node: str
    term: int
    """The highest term of a controller that gave it a command."""
    generation: int
    """That of the newest plan it passed on."""
    rank: RankReport
    """The rank's own last report."""
    exit: Exit | None
    """How the rank process ended; None while it runs."""
    pending: int
    """How many records wait to be taken over."""
    stuck: Stuck | None = None
    health: Health | None = None
    usage: Usage | None = None
    standby: Standby | None = None
    """It becomes the host's rank once it trains."""
    can_prepare: bool = False
    """Whether the host can start a standby: those of older releases cannot."""
    knows_grids: bool = False
    """Whether its rank can be in a generation whose members are not all connected; likewise."""
    survey: Survey | str | None = None
    """What the program's cells take, or why they could not be measured; None until somebody asked for it."""
    can_profile: bool = False
    """Whether its rank can record steps; likewise."""
    listens: str = ""
    """Where a host on another node reaches it, to measure the way between them; empty: it cannot."""


class Batch(msgspec.Struct, frozen=True):
    """Records of a host. Asking for those after `last` acknowledges them."""

    last: int
    """The number of the last one."""
    records: tuple[Record, ...]
    is_all: bool = True
    """Whether no more records wait."""


class Refused(msgspec.Struct, frozen=True, tag="refused"):
    """Why a host did not pass a command on: its term or generation is outdated, or no rank process runs."""

    why: str


FromRank = RankReport | tuple[Record, ...]
