"""Commands from the control plane to hosts and ranks, and the message encoding.

Messages are typed, size-limited MessagePack, never pickle. Hosts may run an older release than the controller, so field
names must not change. Replies are in reports.py, and messages between ranks in headers.py.
"""

from typing import Any, Literal, TypeVar

import msgspec

from workers.common.messages.characters import replace_invalid_in
from workers.common.messages.reason import Json
from workers.common.wire.devices import DeviceKind
from workers.common.wire.hccl import HcclScope, HcclStatus
from workers.common.wire.hub_access import HubAccess
from workers.common.wire.message_codes import encode_text, pack_codes, unpack_codes

MAX_FRAME = 16 << 20
"""Maximum size of a control message in bytes. Tensors use workers/collectives instead."""


class Layout(msgspec.Struct, frozen=True):
    """The parallelism configuration of one replica."""

    tensor: int = 1
    """Tensor-parallel degree: the number of ranks that each `ctx.Sum` is split across."""
    stages: int = 1
    """Pipeline-parallel degree: the number of stages."""
    schedule: Literal["1f1b", "gpipe", "interleaved"] = "1f1b"
    """The pipeline schedule (workers/numerics/schedules.py)."""
    optimizer: int = 1
    """Optimizer state sharding (ZeRO-1) degree."""
    speeds: tuple[int, ...] = ()
    """Relative speeds of the model-parallel ranks, in stage order. Faster ranks get more work. Empty means equal."""
    weights: int = 1
    """Weight sharding (ZeRO-3) degree. These ranks hold different weights, and interleave their micro-batches."""

    @property
    def network(self) -> int:
        """The number of ranks that hold one copy of the model, and share a range of micro-batches."""
        return self.tensor * self.weights * self.stages

    @property
    def ranks(self) -> int:
        """The replica size: the number of ranks that together hold the weights and all optimizer state."""
        return self.network * self.optimizer


# The defaults of the limits that a retention rule can change.
LOG_MIB_PER_HOUR = 32
PROFILE_EVENTS = 200_000
SPEEDS = r"[1-9][0-9]{0,3}(-[1-9][0-9]{0,3})*"
"""The job spec's syntax for `Layout.speeds`, such as 2-1."""


def speeds_in(text: str | None) -> tuple[int, ...]:
    """Parse `layout.speeds` of a job spec."""
    return tuple(map(int, text.split("-"))) if text else ()


class Precision(msgspec.Struct, frozen=True):
    """Mixed precision settings. Master weights and optimizer updates are float32."""

    compute: Literal["fp32", "fp16", "bf16"] = "fp32"
    loss_scale: float | str | None = None
    """The spec's loss scale (workers/numerics/policies/loss_scale.py)."""
    activations: Literal["fp32", "fp16"] = "fp32"
    """The precision of activations between top-level cells."""
    gradients: Literal["fp32", "bf16"] = "fp32"
    """The precision of gradients and their partial sums."""
    is_one_bit: bool = False
    """Whether large gradients are quantized. A field of its own, since older hosts cannot decode new literal values."""


class Member(msgspec.Struct, frozen=True):
    """One rank of a generation, with its host, listening address and micro-batches [begin, end)."""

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
    """The key with which members authenticate each other."""
    restore: Restore | None
    """The checkpoint to restore, or None to continue from the members' in-memory state."""
    leaving: tuple[int, ...] = ()
    """Hosts of the previous generation that leave gracefully. The others wait for them."""
    is_closing: bool = False
    """The members agree on one state, save it, and end."""
    layout: Layout = Layout()
    givers: tuple[Member, ...] = ()
    """Ranks that send their state to the members before training starts (workers/rank/handover.py)."""
    given_in: Layout = Layout()
    """The layout of the sending ranks."""
    is_grid: bool = False
    """Whether to use hierarchical all-reduce with sparse connections (workers/numerics/grid.py)."""
    smaller: Layout | None = None
    """The layout of the last replica if it is degraded, that is, has fewer ranks than the others."""
    last_number: int = 0
    """The highest lineage number that the controller knows of, which it sets when it sends the plan."""

    def member(self, host: int) -> Member | None:
        """Return the member on host number `host`, or None."""
        return next((member for member in self.members if member.host == host), None)

    def is_smaller(self, rank: int) -> bool:
        """Return whether a member belongs to the degraded replica."""
        return self.smaller is not None and rank >= len(self.members) - self.smaller.ranks

    def counts_on(self, host: int, address: str) -> bool:
        """Return whether the rank at `address` is a member. A host may run both a rank and a standby."""
        member = self.member(host)
        return member is not None and member.address == address

    def needs(self, host: int) -> bool:
        """Return whether a host is a member or a state sender in this generation."""
        return any(each.host == host for each in (*self.members, *self.givers))


class SaveCommand(msgspec.Struct, frozen=True, tag="save"):
    """Publish a checkpoint of `step` or a later step, unless there is one already."""

    generation: int
    term: int
    step: int


class Prepare(msgspec.Struct, frozen=True, tag="prepare"):
    """Build a standby for the job's next layout: a second rank process in graph mode, otherwise a second partition."""

    generation: int
    term: int
    layout: Layout | None
    """None stops the standby."""
    mesh_position: int = msgspec.field(default=0, name="seat")


class Measure(msgspec.Struct, frozen=True, tag="measure"):
    """Measure the program's cost profile, unless it is already known."""

    generation: int
    term: int
    pair: Plan | None = None
    """If set, measure the link between this plan's two hosts instead."""


class ProfileCommand(msgspec.Struct, frozen=True, tag="profile"):
    """Record the next steps, and have all other ranks of the job record the same ones."""

    generation: int
    term: int
    number: int
    """The profile number. A higher number supersedes lower ones."""
    steps: int


Command = Plan | SaveCommand | Prepare | Measure | ProfileCommand


class Cadence(msgspec.Struct, frozen=True):
    """How often ranks save a checkpoint: after this many steps, and after this many seconds (0: never)."""

    every_steps: int
    every_seconds: float
    keep_every: int = 0
    keep_at: tuple[int, ...] = ()


class Monitor(msgspec.Struct, frozen=True):
    """The spec's `keep_best` and `early_stopping` (workers/numerics/policies/early_stopping.py)."""

    metric: str
    mode: Literal["min", "max"]
    patience: int | None = None
    """None disables early stopping."""
    min_delta: float = 0.0


class AnomalyPolicy(msgspec.Struct, frozen=True):
    """The spec's `on_anomaly` and `anomaly` (workers/numerics/policies/anomalies.py)."""

    action: Literal["fail", "skip", "rollback"] = "fail"
    budget: int = 0
    window: int = 1
    loss_factor: float = 0.0
    gradient_factor: float = 0.0
    rollback_steps: int = 1


Execution = Literal["graph", "blocks", "eager"]
"""The unit of compilation: the whole network, each kind of block, or none (PyNative mode)."""
Conformance = Literal["auto", "on", "off"]
"""Whether a job is compared with plain MindSpore. With auto it is, unless its code is that of a verified example."""
TransportChoice = Literal["auto", "host", "hccl"]
"""How NPUs exchange tensors. With auto they use HCCL if their nodes have passed `muster doctor`."""
CONFORMANCE_VARIABLE = "MUSTER_CONFORMANCE"
"""Set to off on a node, it turns auto into off."""


class MemoryBudget(msgspec.Struct, frozen=True):
    """What a rank needs to know to check whether its layout fits in memory."""

    limit: int = 0
    """The spec's `resources.memory` in bytes, or 0."""
    ranks: int = 1
    """The number of the job's ranks when this one starts."""
    node_ranks: int = 1
    """The number of those on this rank's node."""
    is_admitted: bool = False
    """Whether the job has already started in this layout. No estimate then ends it, and the probe is shorter."""


class Work(msgspec.Struct, frozen=True, kw_only=True):
    """The job configuration that a rank receives at startup.

    `build_work` (workers/common/spec/work.py) copies the fields from the spec, except for those that these owners set:

    - The controller's `work_of`: `team`, `is_newcomer`, `layout`, `mesh_position`, `npu`, `gpu`,
      `legacy_numerics` and `legacy_text`.
    - The reconciler: `nonce`, `peer`, `memory`, `secrets`, `secret_errors`, `has_hccl_failed`, `log_mib_per_hour`
      and `profile_events`.
    - The cluster, at launch: `listen`.
    - The host: `code`, `workspace`, `hub`, `bound_cpus`, `hccl` and `hccl_scope`, and a standby's `is_newcomer`,
      `layout`, `mesh_position` and `memory`.
    - A local run, instead of all these: `code`, `data_paths`, `listen`, `hub`, `layout`, `mesh_position`, `memory` and
      `secrets`.

    A host of an earlier release drops unknown fields. To refuse such a host, add a feature (features.py).
    """

    job: str
    host: int
    code: str
    """The bundle's digest; the host puts the path of the unpacked folder in its place."""
    data: dict[str, str] = {}
    """The digests of the uploads that the host adds to that folder, by name."""
    data_paths: dict[str, str] = {}
    """In a local run: the paths of the spec's `data`, by name."""
    workspace: str = ""
    """With an object store: the node's folder for a script's working directory, which the host fills in."""
    entry: str
    script: tuple[str, ...] = ()
    """A script and its arguments, as an alternative to `entry`."""
    elastic_script: tuple[str, ...] = ()
    """A script that trains as a program. Its rank replaces the fields that the script decides (elastic/adoption.py)."""
    resume: Literal["auto", "muster", "script"] = "auto"
    """Whether Muster or the script restores state after a restart (workers/script/resuming.py)."""
    params: Json
    seed: int
    shuffle: bool = True
    shards: int
    """The spec's field: the number of micro-batches per step."""
    shard_batch: int
    """The spec's field: the micro-batch size."""
    accumulation_group_size: int = 1
    steps: int | None
    epochs: int | None
    """Rounded up, because hosts of earlier releases cannot decode a fraction."""
    exact_epochs: float | None = None
    threads: int
    convolutions: Literal["plain", "optimized"] = "plain"
    checkpoint: Cadence
    evaluate_every: int
    eval_on_start: bool = False
    monitor: Monitor | None = None
    anomaly: AnomalyPolicy = AnomalyPolicy()
    audit: float = 0.0
    replay: Literal["", "check", "debug"] = ""
    """Whether the job recomputes another (workers/rank/replaying.py), and whether it then enters pdb."""
    replay_of: str = ""
    team: str = ""
    rung_divisor: int = 1
    """In a sweep, the ranks wait after 1/n of the steps. The controller sets it."""
    pace_seconds: float
    storage: str
    listen: str
    environment: dict[str, str]
    patience: float = 60.0
    """The base timeout for hang detection, in seconds (`limits.step`)."""
    is_newcomer: bool = False
    """Whether the rank joins a running job. It then starts at a lower CPU priority."""
    nonce: str = ""
    """A value from the controller's storage, used to verify that the node mounts the same storage."""
    peer: str = ""
    """The address of a running rank, which a joining rank must be able to reach."""
    layout: Layout = Layout()
    mesh_position: int = msgspec.field(default=0, name="seat")
    """The rank's index within its replica (workers/numerics/mesh.py)."""
    precision: Precision = Precision()
    recompute: str | list[str] = "none"
    """The cells that use activation recomputation (workers/compute/loading/recomputing.py)."""
    python: str = ""
    """The rank's Python environment (workers/host/interpreters.py). Empty selects Muster's own."""
    goal: Literal["train", "plan"] = "train"
    """With "plan", the rank only measures the cost profile."""
    cpu: float = 0.0
    """The CPU cores reserved for the rank."""
    bound_cpus: tuple[int, ...] = ()
    """The rank's CPU affinity, which the host fills in (workers/host/numa.py). Empty: the node's."""
    npu: float = 0.0
    """The fraction of an NPU assigned to the rank."""
    gpu: float = 0.0
    """The fraction of a GPU assigned to the rank."""
    is_relaxed: bool = False
    """Whether the job's ranks may have different numeric classes (`determinism: relaxed`)."""
    memory: MemoryBudget = MemoryBudget()
    hub: HubAccess = HubAccess()
    """The node's model hub configuration, which the host fills in."""
    legacy_numerics: bool = True
    """The job began under a release with unpinned thread pools, and keeps that release's numerics to its end."""
    legacy_text: bool = False
    """The job began under release 0.6.0 or earlier, and keeps its text samples even if it has no checkpoint."""
    execution: Execution = "graph"
    is_execution_default: bool = False
    """Whether the spec leaves `execution` unset. A difference from the program's Python code then fails the job."""
    conformance: Conformance = "off"
    transport: TransportChoice = "host"
    hccl_scope: HcclScope = "none"
    """Where HCCL has passed `muster doctor` with this node's software, which the host fills in."""
    hccl: HcclStatus = HcclStatus()
    """The host's evidence for that scope, from which `decide_hccl` explains it."""
    has_hccl_failed: bool = False
    """Whether HCCL has ended an earlier generation of the job although no peer was lost. It then uses the host."""
    secrets: dict[str, str] = {}
    """The values of the job's secrets. The rank adds them to its environment, so a fork server never holds them."""
    secret_errors: dict[str, str] = {}
    """A message code for each secret that the controller could not provide. The host reports them as a failure."""
    log_mib_per_hour: int = LOG_MIB_PER_HOUR
    """The rate limit of the rank's log (workers/host/output.py)."""
    profile_events: int = PROFILE_EVENTS
    """The most operator events, and activity events, that all ranks together record in a profile."""
    separates_releases: bool = False
    """Whether the controller keeps ranks of different releases apart, which those of 0.4.0 and earlier do not."""

    @property
    def duration(self) -> tuple[int | None, float | None]:
        """The training length in steps and in epochs, of which one is set."""
        return self.steps, self.exact_epochs or self.epochs

    @property
    def device(self) -> DeviceKind:
        """The kind of device that computes."""
        if self.npu:
            return "npu"
        return "gpu" if self.gpu else "cpu"

    @property
    def device_share(self) -> float:
        """The fraction of an accelerator assigned to the rank, or 0."""
        return self.npu or self.gpu


THREAD_POOL = "thread_pool"
"""The part of the numeric class that ranks report unless `Work.legacy_numerics` is set."""

Message = TypeVar("Message")


def encode(message: Any) -> bytes:
    """Encode any message of this file."""
    if hasattr(message, "message_parts"):
        message = pack_codes(message)
    try:
        return msgspec.msgpack.encode(message, enc_hook=encode_text)
    except UnicodeEncodeError:  # a lone surrogate, as from a file name that is not UTF-8
        fields = msgspec.to_builtins(message, builtin_types=(bytes,), enc_hook=encode_text)
        return msgspec.msgpack.encode(replace_invalid_in(fields))


def decode(kind: type[Message], data: bytes | bytearray | memoryview) -> Message:
    """Decode a message of type `kind`. Raise msgspec.ValidationError if it is oversized or of another type."""
    if len(data) > MAX_FRAME:
        raise msgspec.ValidationError(f"a message of {len(data)} bytes exceeds the limit of {MAX_FRAME}")
    message = msgspec.msgpack.decode(data, type=kind)
    return unpack_codes(message) if getattr(message, "message_parts", None) else message


def decode_command(data: bytes) -> Command:
    """Decode a command from the control plane."""
    return msgspec.msgpack.decode(data, type=Command)


def count_active_ranks(ranks: int, each: int, redundancy: int) -> int:
    """Return the number of leading ranks that compute micro-batches, with `each` ranks per replica.

    With `redundancy`, half of the replicas are hot standbys that only apply updates, so all state is held twice.
    """
    return ranks - redundancy * (ranks // each // 2) * each
