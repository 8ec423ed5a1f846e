"""What does the control plane tell hosts and ranks, and in which form do all messages travel?

What they answer is in reports.py, what ranks tell each other in headers.py. All of it is MessagePack by msgspec: typed,
bounded, without pickle. Hosts may be older than their controller, so fields keep their names. It must not act.
"""

from typing import Any, Literal, TypeVar

import msgspec

MAX_FRAME = 16 << 20
"""The size of the largest control message, in bytes. Tensors travel between ranks only, in another way."""

Json = dict[str, Any]


class Layout(msgspec.Struct, frozen=True):
    """Over how many ranks one replica of the network is spread."""

    tensor: int = 1
    """So many ranks share the parts of each `ctx.Sum`."""
    stages: int = 1
    """The network's chain of cells is cut into so many runs, each on ranks of its own."""
    schedule: Literal["1f1b", "gpipe", "interleaved"] = "1f1b"
    """In which order stages compute (workers/numerics/schedules.py)."""
    optimizer: int = 1
    """The optimizer's states are spread over so many copies of the network."""
    speeds: tuple[int, ...] = ()
    """How fast each rank of a copy is beside the others, stage by stage: a faster one holds more. Empty: all alike."""

    @property
    def network(self) -> int:
        """The number of ranks that hold the network once, and compute the same shards."""
        return self.tensor * self.stages

    @property
    def ranks(self) -> int:
        """The number of ranks that hold the whole state: a replica."""
        return self.network * self.optimizer


SPEEDS = r"[1-9][0-9]{0,3}(-[1-9][0-9]{0,3})*"
"""How specs write `Layout.speeds`: 2-1."""


def speeds_in(text: str | None) -> tuple[int, ...]:
    """Return what a spec says of `Layout.speeds`."""
    return tuple(map(int, text.split("-"))) if text else ()


class Precision(msgspec.Struct, frozen=True):
    """In which numbers a network computes; its weights and their updates have 32 bits."""

    compute: Literal["fp32", "fp16"] = "fp32"
    loss_scale: float | str | None = None
    """By which the loss is multiplied, and its gradients are divided, as the spec says (numerics/loss_scale.py)."""
    activations: Literal["fp32", "fp16"] = "fp32"
    """What passes between the cells of a chain."""
    gradients: Literal["fp32", "bf16"] = "fp32"
    """Each sum of gradients, of a shard or of several."""


class Member(msgspec.Struct, frozen=True):
    """One rank of a generation: its host, the address where it listens, the shards [begin, end) that it computes."""

    rank: int
    host: int
    address: str
    begin: int
    end: int


class Restore(msgspec.Struct, frozen=True):
    """Start from the newest valid checkpoint with a lineage number below `below`; 0: from the beginning."""

    below: int


class Plan(msgspec.Struct, frozen=True, tag="plan"):
    """The members of one generation, as the controller of `term` committed them."""

    job: str
    generation: int
    term: int
    members: tuple[Member, ...]
    secret: str
    """With it the members prove to each other that they belong to this generation."""
    restore: Restore | None
    """The checkpoint from which they start; None: from the state that some of them hold."""
    leaving: tuple[int, ...] = ()
    """Hosts of the generation before that leave in order: the others wait until they have."""
    is_closing: bool = False
    """The members agree on one state, save it, and end."""
    layout: Layout = Layout()
    givers: tuple[Member, ...] = ()
    """Ranks of another layout, which give their state to the members before these train."""
    given_in: Layout = Layout()
    """The layout of the givers."""
    is_grid: bool = False
    """Each member is connected with some of the others only (workers/numerics/grid.py)."""
    smaller: Layout | None = None
    """The layout of the last replica, where that has fewer ranks than the others."""

    def member(self, host: int) -> Member | None:
        """Return the member on host number `host`, or None."""
        return next((member for member in self.members if member.host == host), None)

    def is_smaller(self, rank: int) -> bool:
        """Say whether a member belongs to the smaller replica."""
        return self.smaller is not None and rank >= len(self.members) - self.smaller.ranks

    def counts_on(self, host: int, address: str) -> bool:
        """Say whether the rank that listens there is the member on a host, which may have two ranks."""
        member = self.member(host)
        return member is not None and member.address == address

    def needs(self, host: int) -> bool:
        """Say whether a host's rank has something to do in this generation."""
        return any(each.host == host for each in (*self.members, *self.givers))


class SaveCommand(msgspec.Struct, frozen=True, tag="save"):
    """Publish a checkpoint of `step` or a later step, unless there is one already."""

    generation: int
    term: int
    step: int


class Prepare(msgspec.Struct, frozen=True, tag="prepare"):
    """Start a standby beside the host's rank: another rank, built for the layout that the job is to take."""

    generation: int
    term: int
    layout: Layout | None
    """None: no standby is needed any more."""
    seat: int = 0


class Measure(msgspec.Struct, frozen=True, tag="measure"):
    """Measure what the program's cells take, unless that was done."""

    generation: int
    term: int
    pair: Plan | None = None
    """Instead, two hosts on different nodes measure the way between these: the members of this plan."""


class ProfileCommand(msgspec.Struct, frozen=True, tag="profile"):
    """Record the next steps, and have all other ranks of the job record the same ones."""

    generation: int
    term: int
    number: int
    """The profile's: the highest one counts."""
    steps: int


Command = Plan | SaveCommand | Prepare | Measure | ProfileCommand


class Cadence(msgspec.Struct, frozen=True):
    """How often ranks save a checkpoint: after this many steps, and after this many seconds (0: never)."""

    every_steps: int
    every_seconds: float


class Work(msgspec.Struct, frozen=True, kw_only=True):
    """What a rank process must know before it has a plan."""

    job: str
    host: int
    code: str
    """The bundle's digest; the host puts the path of the unpacked folder in its place."""
    entry: str
    script: tuple[str, ...] = ()
    """Instead of an entry: a script of the code and its arguments."""
    resume: Literal["auto", "muster", "script"] = "auto"
    """Who resumes a script after a restart (workers/script/resuming.py)."""
    params: Json
    seed: int
    shards: int
    shard_batch: int
    steps: int | None
    epochs: int | None
    threads: int
    checkpoint: Cadence
    evaluate_every: int
    pace_seconds: float
    storage: str
    listen: str
    environment: dict[str, str]
    patience: float = 60.0
    """Seconds that a part of a step may take before the host suspects that the rank hangs."""
    is_newcomer: bool = False
    """The rank starts beside others that train; until it is ready, it runs at a lower priority."""
    nonce: str = ""
    """A text that the controller finds in the storage: a node that finds another one sees another storage."""
    peer: str = ""
    """The address of a rank that trains, which a newcomer must reach."""
    layout: Layout = Layout()
    seat: int = 0
    """Which pieces of a replica this rank holds: stage by stage, and within one part by part."""
    precision: Precision = Precision()
    recompute: str | list[str] = "none"
    """The cells that keep no activations (workers/compute/loading/recomputing.py)."""
    python: str = ""
    """In which Python the rank runs (workers/host/interpreters.py); empty: in Muster's."""
    goal: Literal["train", "plan"] = "train"
    """With plan the rank only measures what the program's cells take."""
    npu: float = 0.0
    """The part of an NPU on which it trains; 0: it trains on the CPU."""
    legacy_numerics: bool = True
    """The job began under a release with unpinned thread pools, and keeps that release's numerics to its end."""


THREAD_POOL = "thread_pool"
"""The part of the numeric class that ranks report unless `Work.legacy_numerics` is set."""

Message = TypeVar("Message")


def encode(message: Any) -> bytes:
    """Encode any message of this file."""
    return msgspec.msgpack.encode(message)


def decode(kind: type[Message], data: bytes | bytearray | memoryview) -> Message:
    """Decode a message of type `kind`. msgspec.ValidationError when the bytes are none."""
    if len(data) > MAX_FRAME:
        raise msgspec.ValidationError(f"a message of {len(data)} bytes is above the bound of {MAX_FRAME}")
    return msgspec.msgpack.decode(data, type=kind)


def decode_command(data: bytes) -> Command:
    """Decode a command from the control plane."""
    return msgspec.msgpack.decode(data, type=Command)
