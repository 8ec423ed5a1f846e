"""The rank's side of a program's `Context`: the implementations that it provides, and what it collects."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

from .numerics.policies.expert_load import ExpertLoad

if TYPE_CHECKING:
    from .weights.huggingface.extension import ExtendedModel
    from .weights.pretrained.hub import PretrainedModel

Metrics = dict[str, tuple[float, float]]
"""The weighted sum and the total weight of each metric."""


def _require_rank(*arguments: object) -> NoReturn:
    raise AssertionError("only a rank calls `build`")


@dataclass(slots=True, eq=False)
class RankHooks:
    """Injected by workers/compute/loading/context.py, so that importing `Context` does not import MindSpore."""

    steps: int | None = None
    """The job's total steps. With `epochs`, the rank sets it once it knows the dataset."""
    data_paths: Mapping[str, str] = field(default_factory=dict)
    """In a local run, the paths of the spec's `data` by name. On the service, the files are in the code folder."""
    joinable_samples: int = 0
    """The micro-batch size of a job on NPUs, also in its CPU reference. Other jobs would compile each joined length."""
    make_sum: Callable[..., Any] = _require_rank
    make_grouped_linear: Callable[..., Any] = _require_rank
    make_stacked_linear: Callable[..., Any] = _require_rank
    make_adamw: Callable[..., Any] = _require_rank
    make_attention: Callable[..., Any] = _require_rank
    make_packed_attention: Callable[..., Any] = _require_rank
    select_operator: Callable[..., Any] = _require_rank
    select_decoding: Callable[..., Any] = _require_rank
    select_routing: Callable[..., Any] = _require_rank
    select_kernels: Callable[..., Any] | None = None
    """None unless the job computes in fp32 on CPUs, outside graph mode."""
    cpu_kernels: Any = None
    """The `Kernels` that the recipe has selected."""
    select_rms_norm: Callable[..., Any] = field(default=lambda portable: portable)
    bind_weight: Callable[..., None] = _require_rank
    bind_stack: Callable[..., None] = _require_rank
    request_half_storage: Callable[..., None] = _require_rank
    digest_files: Callable[..., str] = _require_rank
    open_cache: Callable[..., Path] = _require_rank
    make_mixture: Callable[..., Any] = _require_rank
    make_rollouts: Callable[..., Any] = _require_rank
    fetch_model: Callable[..., "PretrainedModel"] = _require_rank
    fetch_metadata: Callable[..., "PretrainedModel"] = _require_rank
    extend_model: Callable[..., "ExtendedModel"] = _require_rank
    load_teacher: Callable[..., Any] = _require_rank
    operators: Any = None
    """The selector of fused kernels, which also knows the job's precision."""
    vocabulary: Any = None
    """The module of the vocabulary-parallel layers."""
    text_loader: Any = None
    """The module behind `text_dataset` and `records`."""
    select_data: Callable[..., Any] = field(default=lambda _, files, held_out, options: (files, held_out, options, []))
    """Resolves the folders, hub ids and splits of `text_dataset` to files."""
    inherit_legacy_reading: Callable[[], bool] = field(default=lambda: False)
    """Returns whether `text_dataset` must give the samples of release 0.6.0."""
    match_tokenizer: Callable[..., Any] = _require_rank
    load_tokens: Callable[..., Any] = _require_rank
    notes: list[str] = field(default_factory=list)
    """Messages from `build` that become job events."""
    numeric_class: dict[str, str] = field(default_factory=dict)
    """The choices of kernels during `build`, on which all ranks must agree."""
    is_cpu_independent: bool = False
    """Whether all of the program's arithmetic is bitwise identical on every CPU, for any number of threads."""
    list_tokens: Callable[..., Sequence[Any]] | None = None
    """Set if passes may skip or share tokens. See ListTokens in workers/numerics/joining.py."""
    joint_padding: Sequence[int] = ()
    """If micro-batches may share a pass, the value that pads each column. See workers/numerics/joining.py."""
    max_joint_tokens: int = 0
    data_marks: set[str] = field(default_factory=set)
    """How `build` read its data files, as additions to the digest of the job's data."""
    marked: list[tuple[Any, int]] = field(default_factory=list)
    """The cells passed to `slice`, with their partition counts."""
    mixtures: list[Any] = field(default_factory=list)
    """The streams that `mixture` has returned."""
    metrics: Metrics = field(default_factory=dict)
    build_metrics: Metrics = field(default_factory=dict)
    """The metrics recorded during `build`, which count towards the first step."""
    expert_load: ExpertLoad = field(default_factory=ExpertLoad)

    def add_metric(self, name: str, value: float, weight: float) -> None:
        """Add a value to a metric of the current micro-batch."""
        total, weights = self.metrics.get(name, (0.0, 0.0))
        self.metrics[name] = (total + value * weight, weights + weight)

    def take_metrics(self, is_first: bool = False) -> Metrics:
        """Return and clear the accumulated metrics. With `is_first`, include those from `build`."""
        taken = self.metrics
        self.metrics = {}
        return self.build_metrics | taken if is_first else taken

    def merge_metrics(self, metrics: Metrics) -> bool:
        """Add metrics from `take_metrics`. Return False if a name is in use: its sum would round differently."""
        if self.metrics.keys() & metrics.keys():
            return False
        self.metrics.update(metrics)
        return True

    @contextmanager
    def aside(self) -> Iterator[None]:
        """Discard metrics recorded within the context."""
        kept = dict(self.metrics)
        try:
            yield
        finally:
            self.metrics = kept
