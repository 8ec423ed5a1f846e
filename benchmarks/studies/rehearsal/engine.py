"""A stand-in for a rank's model and passes, which has the real tensor names and does no arithmetic."""

import hashlib
import math
from collections.abc import Callable
from copy import copy
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, cast

import numpy as np
import xxhash

from benchmarks.studies.rehearsal.tensors import Share
from workers.common.wire.activity import ActivityPage
from workers.common.wire.headers import MicroBatchRecord
from workers.compute.device.cpu import numeric_cpu
from workers.compute.engine.passes import Clock
from workers.compute.engine.step import Computed, Step
from workers.numerics.digests import GradientHasher
from workers.numerics.flat_buffer import Floats, aligned_zeros, lay_out
from workers.numerics.mesh import Mesh
from workers.numerics.policies.expert_load import ExpertLoad
from workers.numerics.reduction import cover
from workers.numerics.sampling import Sampling
from workers.numerics.state import Array, State, ids_digest
from workers.numerics.update_stats import LocalStats, UpdateStats
from workers.rank.preparation import Prepared

TOKENS = 4096
"""The tokens of a micro-batch."""
METRICS = ("aux_loss", "expert_imbalance", "idle_experts")
"""What the recipe records for each micro-batch of a mixture of experts."""


@dataclass(slots=True)
class FlatState(State):
    """A state whose tensors have one element each, all in one array."""

    values: Array = field(kw_only=True)

    def digest(self) -> bytes:
        """See State.digest. Weights that other ranks update are included, because they never change here."""
        return xxhash.xxh3_128_digest(self.step.to_bytes(8) + self.ledger + self.epoch_ledger + self.values.tobytes())


def create_state(share: Share, value: float = 1.0) -> FlatState:
    """Return a mesh position's state, in which each tensor has its number of axes and a single `value`."""
    shapes = share.shapes
    values = np.full(len(shapes), value, np.float32)
    arrays = {name: values[at : at + 1].reshape([1] * len(shape)) for at, (name, shape) in enumerate(shapes.items())}
    others = frozenset(each.name for each in share.trained) - {each.name for each in share.updated}
    return FlatState(arrays, tuple(sorted(each.name for each in share.weights)), others=others, values=values)


class Partition:
    """What the members at one mesh position have in common. Nothing changes it, so they share one copy."""

    def __init__(self, share: Share, mesh: Mesh) -> None:
        self.mesh = mesh
        self.share = share
        self.state = create_state(share)
        self.origins = {each.name: each.origin for each in share.weights}
        self.digests = {each.name: xxhash.xxh3_64_intdigest(each.name.encode()) >> 1 | 1 for each in share.trained}
        self.squares = {each.name: 1.0 for each in share.updated}
        self.slots = frozenset(self.digests)
        self.layout = lay_out([(each.name, "sum", each.shape) for each in share.weights if each.is_buffer])
        """The buffers pass through the host even with HCCL, so their updates have the real sizes."""


class SimulatedStep(Step):
    """Returns constant statistics and plausible records. It all-reduces only the updates of buffers."""

    def __init__(self, partition: Partition, sampling: Sampling) -> None:
        self.model = _create_model(partition)
        self.sampling = sampling
        self.feed = cast(Any, SimpleNamespace(dataset=None))
        self.loader = cast(Any, SimpleNamespace(warnings=[], stop=lambda: None))
        self.tp_group = cast(Any, SimpleNamespace(zeros=aligned_zeros))
        self.clock = Clock()
        self.expert_load = ExpertLoad()
        self.update_metrics = {}
        self.warnings = []
        self.observe_update = None
        self._partition = partition

    def compute(
        self,
        step: int,
        micro_batches: tuple[int, int],
        page: ActivityPage,
        poll: Callable[[], None],
        on_begin: Callable[[Any], None] = lambda sums: None,
    ) -> Computed:
        """See Step.compute."""
        nodes = cover(self.sampling.occupied(step), *micro_batches)
        sums = {(begin, end): self._fill_updates(end - begin) for begin, end in nodes}
        records = tuple(self._create_record(step, index) for index in self._select_own(micro_batches))
        return Computed(sums, records, self._partition.digests)

    def _fill_updates(self, count: int) -> Floats:
        """Return the sum of `count` micro-batches, each of which adds 1 to every element of the buffers."""
        updates = self._partition.layout.empty()
        updates.fill(count)
        return updates

    def apply(self, step: int = 0, stats: UpdateStats | None = None) -> None:
        """Raise RuntimeError unless the buffers' updates count each micro-batch once. The buffers do not change."""
        if (self.model.reduced != self.sampling.occupied(step)).any():
            raise RuntimeError(f"the buffers' updates of step {step + 1} are wrong")
        super().apply(step, stats)

    def _create_record(self, step: int, micro_batch: int) -> MicroBatchRecord:
        ids = self.sampling.ids(step, micro_batch)
        value = 2 + math.sin(ids[0])
        metrics = dict.fromkeys(METRICS, (value, float(len(ids))))
        return MicroBatchRecord(micro_batch, len(ids), value * TOKENS, float(TOKENS), ids_digest(ids), metrics, TOKENS)

    def list_measured(self) -> list[str]:
        """Return the gradients that an NPU measures."""
        return list(self._partition.squares)

    def measure_update(self, *, is_sampled: bool = False) -> LocalStats:
        """See Step.measure_update. Each gradient has a norm of 1."""
        return LocalStats(self._partition.squares, 1e-4, self._partition.digests)

    def enter(self, *arguments: object) -> None:
        """Do nothing: the passes do not communicate."""

    def share(self, *arguments: object) -> None:
        """Do nothing: the weights do not change."""

    def release(self, buffers: object) -> None:
        """Do nothing: there are no gradient buffers."""


def _create_model(partition: Partition) -> Any:
    """Return the attributes of `Model` that the training loop reads."""
    reduced = partition.layout.empty()
    return SimpleNamespace(
        program=SimpleNamespace(flops_per_token=None, ema_decay=None, export=None, evaluate=None, clip_norm=1.0),
        mesh=partition.mesh,
        update=SimpleNamespace(zero_from=None),
        weights=partition.share.trained,
        gradient_slots=partition.slots,
        layout=partition.layout,
        reduced=reduced,
        hasher=GradientHasher(reduced, {}),
        supervisor=None,
        buffers={slot.name: slot.kind for slot in partition.layout.slots},
        reduced_buffers={},
        tied=(),
        device_gradients=None,
        scaler=None,
        scale=1.0,
        loss_scale=1.0,
        metrics=dict,
        may_overflow=lambda: False,
        has_overflowing_buffer=lambda: False,
        **dict.fromkeys(("set_min_scale", "update_loss_scale", "reseed", "apply"), lambda *_, **__: None),
    )


def prepare(partition: Partition, sampling: Sampling, *, is_newcomer: bool) -> Prepared:
    """Return a member's program. A newcomer has tensors of its own, with other values than it must copy."""
    state = create_state(partition.share, 0.0) if is_newcomer else copy(partition.state)
    probe = {name: hashlib.sha256(name.encode()).hexdigest() for name in ("sample_ids", "weights", "gradient")}
    engine = SimulatedStep(partition, sampling)
    return Prepared(engine, state, numeric_cpu(), [], partition.origins, cast(Any, None), lambda *_: probe)
