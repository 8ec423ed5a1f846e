"""What may a user ask for?

One pydantic model: the job's spec, immutable after submit. Each refusal names field, value and remedy. It must not look
at a cluster or a bundle.
"""

import re
from collections.abc import Iterator
from typing import Annotated, Any, Literal, Self, get_args

from pydantic import BeforeValidator, ConfigDict, Field, ValidationInfo, field_validator, model_validator

from service.control.spec.coercion import (
    MAX_NUMBER,
    Count,
    Name,
    NonNegative,
    PositiveInt,
    Script,
    Shards,
    Text,
    Variables,
    expand_command,
    whole,
)
from service.control.spec.sections import (
    Backoff,
    CheckpointPolicy,
    Compress,
    Layout,
    Limits,
    Part,
    Precision,
    Ranks,
    Resources,
    Scaling,
    StartFrom,
)
from workers.numerics.seating import computing

PROGRAM = re.compile(r"[A-Za-z_]\w*(\.[A-Za-z_]\w*)*:[A-Za-z_]\w*")
DIGEST = re.compile(r"[0-9a-f]{64}")
FailureKind = Literal["USER", "RANK_CRASH", "MEMORY", "NODE_LOST", "PREEMPTED", "HANG", "STARTUP"]
FAILURES: tuple[str, ...] = get_args(FailureKind)


def default_budgets() -> dict[str, int | None]:
    """Return how many failures of each kind a job may have (None: any number)."""
    return {"USER": 1, "RANK_CRASH": 5, "MEMORY": 5, "HANG": 5, "STARTUP": 5, "NODE_LOST": 20, "PREEMPTED": None}


OF_PROGRAMS = {"program": "", "shard_batch": 1}
"""What programs must say, and the values that these fields have in the job of a script."""
AS_ARGUMENTS = ("params", "epochs", "steps", "seed", "evaluate_every")
"""What a script reads from its own arguments."""
NOT_OF_SCRIPTS = (
    "program", "layout", "redundancy", "precision", "compress", "recompute", "shards", "shard_batch", "balance",
    "pace_ms",
)  # fmt: skip
"""What Muster could do only if it computed the steps itself."""


def _either(schema: dict[str, Any]) -> None:
    """Say in the schema that a job has a program or a script."""
    schema["required"] = [name for name in schema["required"] if name not in OF_PROGRAMS]
    schema["anyOf"] = [{"required": [*OF_PROGRAMS]}, {"required": ["script"]}]


class JobFields(Part):
    """What a training request says, each field judged by itself."""

    model_config = ConfigDict(json_schema_extra=_either)

    name: Name
    """A name for people, of up to 63 characters; the job's id is what commands take."""
    script: Script = []
    """Instead of a program: `train.py` or `-m pkg.train` with arguments, or a `python` or `msrun` command line."""
    program: str
    """module:function in the code folder."""
    bundle: str
    """SHA-256 of the uploaded code folder; the CLI fills it in."""
    labels: dict[str, Text] = {}
    """Names and values of the user's own."""
    params: dict[str, Any] = {}
    """What `build` reads from `ctx.params`."""
    ranks: Ranks = Ranks()
    """How many rank processes."""
    layout: Layout = Layout()
    """Over how many ranks one replica of the network is spread: 1, unless the network does not fit there."""
    redundancy: Annotated[int, Field(ge=0, le=1), BeforeValidator(whole)] = 0
    """With 1, half of the replicas compute no shards. They only repeat each update, so that a second rank holds what a
    lost one held, and no step is redone."""
    precision: Precision = Precision()
    """In which numbers the network computes."""
    compress: Compress = Compress()
    """What travels between ranks in fewer bits."""
    recompute: Literal["none", "all"] | list[Text] = "none"
    """Cells, by their names in the network, that keep no activations and compute them again for the gradients: less
    memory, more time, the same result."""
    shards: Shards | None = None
    """Logical workers, for the whole life of the job; the global batch is shards × shard_batch. Default: ranks.max;
    with redundancy, as many of those as compute."""
    shard_batch: PositiveInt
    """Samples of one shard in one step."""
    epochs: PositiveInt | None = None
    """How long to train, in passes over the dataset; or `steps`."""
    steps: PositiveInt | None = None
    """How long to train, in optimizer updates; or `epochs`."""
    seed: Count = 0
    """Of initial weights, the samples' order, transforms and dropout."""
    resources: Resources = Resources()
    """What each rank needs."""
    threads: Annotated[int, Field(gt=0, le=1024), BeforeValidator(whole)] = 1
    """Threads per rank for matmuls and convolutions; programs use at most 4. The weights depend on this value."""
    python: Text | None = None
    """The Python in which ranks run, with its libraries: a path that every node has, as /opt/envs/ms/bin/python, or
    `requirements.txt`, a list in the code folder from which each node makes an environment once. Default: Muster's."""
    environment: Variables = {}
    """Environment variables of every rank, set as given (PATH and LD_PRELOAD too); no place for secrets."""
    checkpoint: CheckpointPolicy = CheckpointPolicy()
    """When to save, and how many checkpoints to keep."""
    resume: Literal["auto", "muster", "script"] = "auto"
    """How a script continues after a restart. auto: from Muster's checkpoint if all its state can be restored,
    otherwise it is rerun. muster: from the checkpoint, even if some state is lost. script: it is always rerun."""
    evaluate_every: Count = 0
    """Evaluate after every so many steps (0: at the end only)."""
    budgets: dict[FailureKind, Count | None] = {}
    """How many failures of a kind a job survives (null: any number)."""
    backoff: dict[FailureKind, Backoff] = {}
    """How long to wait before starting again after a failure of a kind: `initial` seconds, then twice as many after
    each further one, and at most `most`."""
    start_from: StartFrom | None = None
    """Go on from another job's checkpoint, with its step, optimizer and place in the data; shards and seed as there."""
    scaling: Scaling = Scaling()
    """When the job grows into free room; what it took beyond ranks.initial it gives back when another job waits."""
    track: list[Literal["tensorboard", "mlflow"]] = []
    """Where the job's curves are copied while it trains: event files for TensorBoard, a run on the MLflow server."""
    balance: Literal["even", "measured"] = "even"
    """How shards are dealt to ranks: evenly, or by the ranks' measured speeds. The result is the same."""
    limits: Limits = Limits()
    """How long Muster waits for a start, a step, a stop."""
    pace_ms: NonNegative = 0
    """Milliseconds to sleep after each shard's computation, standing for an accelerator's time."""
    determinism: Literal["strict"] = "strict"
    """Bitwise the same result whatever happens to the cluster."""
    goal: Literal["train", "plan"] = "train"
    """With plan one rank measures what the network's cells take, and the job ends: it then lists the layouts that its
    ranks could have. If it may have several, a second one measures the way to another node."""

    @model_validator(mode="before")
    @classmethod
    def _may_be_script(cls, value: Any) -> Any:
        """Fill in what a script needs not say. It keeps its number of ranks, unless others are allowed."""
        if not isinstance(value, dict) or not value.get("script"):
            return value
        value = expand_command(value)
        ranks = value.get("ranks")
        if isinstance(ranks, dict) and ranks.get("min") is None and ranks.get("initial") is not None:
            value = value | {"ranks": ranks | {"min": ranks["initial"]}}
        return OF_PROGRAMS | {name: item for name, item in value.items() if item is not None}

    @model_validator(mode="before")
    @classmethod
    def _plans_in_any_layout(cls, value: Any) -> Any:
        """Leave out how the job would be spread when it trains: one rank measures the whole network."""
        if not isinstance(value, dict) or value.get("goal") != "plan":
            return value
        return {name: item for name, item in value.items() if name not in ("layout", "redundancy")}

    @field_validator("program")
    @classmethod
    def _program(cls, value: str, info: ValidationInfo) -> str:
        if not value and info.data.get("script", True):  # not there: something is wrong with it, which is told
            return value
        if not PROGRAM.fullmatch(value):
            raise ValueError("must be 'module:function', for example 'program:build'")
        return value

    @field_validator("python")
    @classmethod
    def _python(cls, value: str | None) -> str | None:
        if value is not None and not (value.startswith("/") or value.endswith(".txt")):
            raise ValueError("must be the whole path of a Python, as /opt/envs/ms/bin/python, or a list in the code "
                             "folder, as requirements.txt")  # fmt: skip
        return value

    @field_validator("bundle")
    @classmethod
    def _bundle(cls, value: str) -> str:
        if not DIGEST.fullmatch(value):
            raise ValueError("must be the 64 hex digits of an uploaded bundle; `muster submit` uploads and fills it in")
        return value

    @property
    def shard_count(self) -> int:
        """The number of shards; by default the largest number of ranks that compute."""
        return self.shards if self.shards is not None else self.computing(self.most_ranks)

    def computing(self, ranks: int) -> int:
        """Return how many of so many ranks compute shards. The others only repeat each update."""
        return computing(ranks, self.layout.ranks, self.redundancy)

    @property
    def busy_ranks(self) -> int:
        """With more ranks, some would have no shard to compute, and no update to repeat for others."""
        return max(1, self.shard_count // self.layout.optimizer) * self.layout.ranks * (1 + self.redundancy)

    @property
    def first_ranks(self) -> int:
        """With how many ranks the job starts if there is room. One rank stands for one replica."""
        if self.goal == "plan":  # a second one measures the way to another node
            return min(2, self.ranks.most)
        return max(self.ranks.initial, self.layout.ranks)

    @property
    def least_ranks(self) -> int:
        """With fewer ranks the job does not go on."""
        if self.goal == "plan":
            return 1
        return max(self.ranks.min, self.layout.ranks)

    @property
    def most_ranks(self) -> int:
        """The most ranks it ever has."""
        return max(self.ranks.most, self.layout.ranks)


class JobSpec(JobFields):
    """A training request. The global batch is shards × shard_batch for the job's whole life, whatever the ranks."""

    @model_validator(mode="after")
    def _fits(self) -> Self:
        if found := [text for _, text in misfits(self)]:
            raise ValueError("; ".join(found))
        return self

    def in_layout(self, layout: Layout) -> Self:
        """Return the spec with another layout, and the number of shards that the job has for its whole life."""
        return self.model_copy(update={"layout": layout, "shards": self.shard_count})

    def budget(self, kind: str) -> int | None:
        """Return how many failures of this kind end the job when exceeded (None: never)."""
        return self.budgets.get(kind, default_budgets()[kind])  # type: ignore[call-overload, no-any-return]


def no_replicas(ranks: int, each: int) -> str | None:
    """Say why so many ranks make no whole replicas of `each` ranks, and which numbers do; None if they do."""
    if ranks % each == 0:
        return None
    near = " or ".join(str(number) for number in (ranks - ranks % each, ranks - ranks % each + each) if number)
    return f"by the layout a replica has {each} ranks; use {near}"


def _in_given_layout(spec: JobFields) -> JobFields:
    """Return the spec without what Muster chooses, which suits the number of ranks."""
    return spec if spec.layout.choice == "given" else spec.model_copy(update={"layout": Layout()})


def _length(spec: JobFields) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield that a program's length is not said, or said twice."""
    if (spec.epochs is None) == (spec.steps is None):
        yield ("epochs", "steps", "script"), "give exactly one of epochs and steps"


def _out_of_place(spec: JobFields) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield the fields that say something to programs alone, and what to do instead."""
    usual = spec.model_construct(shards=None)
    for name in (*AS_ARGUMENTS, *NOT_OF_SCRIPTS):
        value = getattr(spec, name)
        if value in (OF_PROGRAMS.get(name), getattr(usual, name, None)) or (name, value) == ("shards", spec.most_ranks):
            continue
        remedy = "is for programs: leave it out, or leave `script` out"
        if name in AS_ARGUMENTS:
            entry = " ".join(spec.script[: 1 if spec.script[0].endswith(".py") else 2])
            remedy = f"is the script's own affair: give it as an argument, as in `script: {entry} --{name} …`"
        yield ("script", name), f"{name} {remedy}"


def _resume_conflicts(spec: JobFields) -> Iterator[tuple[tuple[str, ...], str]]:
    if spec.resume != "auto" and not spec.script:
        yield ("script", "resume"), f"resume is {spec.resume}, but applies only to scripts; remove it"
    elif spec.resume == "script" and spec.start_from is not None:
        yield ("start_from", "resume"), "resume is script, which ignores the checkpoint in start_from; remove one"


def misfits(spec: JobFields) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield what does not fit together: the fields on which this rests, and what to change."""
    spec = _in_given_layout(spec)
    yield from _out_of_place(spec) if spec.script else _length(spec)
    yield from _resume_conflicts(spec)
    low, first, most = spec.ranks.min, spec.ranks.initial, spec.ranks.most
    if low > most:
        yield ("ranks",), f"ranks.min is {low}, above ranks.max {most}; lower min or raise max"
    elif not low <= first <= most:
        yield ("ranks",), f"ranks.initial is {first}, outside [{low}, {most}]; choose it within min and max"
    each = spec.layout.ranks
    # By layout.min a job may have fewer ranks than a replica. A number out of bounds is told already.
    least, begin = 1 if low <= (spec.layout.min or 0) else low, first if low <= first <= most else 1
    for name, ranks in (("min", least), ("initial", begin), ("max", most)):
        if ranks > 1 and (text := no_replicas(ranks, each)) is not None:
            yield ("ranks", "layout"), f"ranks.{name} is {ranks}, and {text}"
            break
    if spec.layout.min is not None and low > spec.layout.min:
        text = f"ranks.min is {low}: the job would never have so few; leave one of the two out"
        yield ("ranks", "layout"), f"layout.min is {spec.layout.min}, and {text}"
    if spec.redundancy and spec.first_ranks < 2 * each:
        text = f"half of the replicas repeat what the others compute; raise ranks.initial to {2 * each}"
        yield ("ranks", "layout", "redundancy"), f"redundancy is 1, and ranks.initial {first} makes one replica: {text}"
    if spec.busy_ranks < most:
        text = "a rank without a shard has no work: raise shards or lower ranks.max"
        yield ("ranks", "shards"), f"shards is {spec.shard_count}, below ranks.max {most}; {text}"
    if spec.shard_count * spec.shard_batch >= MAX_NUMBER:
        batch = f"{spec.shard_count} × {spec.shard_batch}, a global batch of {MAX_NUMBER} or more samples"
        yield ("ranks", "shards", "shard_batch"), f"shards × shard_batch is {batch}; lower one of them"
