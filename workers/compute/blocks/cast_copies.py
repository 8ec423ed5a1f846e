"""bfloat16 copies of small weights, such as LoRA's factors, which a few kernels make for a whole pass.

Mixed precision would launch two casts for each weight: of its values, and of its gradient. A copy is a leaf of the tape
with the weight's name, so its gradient stays in bfloat16 until its bucket is accumulated. One read can get a
gradient from several segments of the tape, which then adds them in float32. No bit changes.

The recipe opts in by setting a weight's `muster_cast` to None. It reads that weight once per call of its block, and
takes the attribute's value instead if that is set. So does the fused `rms_norm`.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import numpy as np
from mindspore import Parameter, bfloat16

from workers.compute.blocks.memory import ParameterStore
from workers.compute.cells.parameters import needs_gradient
from workers.compute.device.arrays import DeviceArray, concatenate, make_empty, make_tensor, to_numpy_type
from workers.compute.engine.device_gradients import group_slots, split_bucket
from workers.compute.engine.model import Model
from workers.compute.internals import autograd
from workers.compute.optimizers.memory import bind
from workers.numerics.flat_buffer import Slot, lay_out
from workers.numerics.placement import Trace


def select_cast_buckets(model: Model, store: ParameterStore, trace: Trace) -> list[list[Slot]]:
    """Return the weights to copy, in buckets. Weight sharding has its own casts."""
    if model.device_gradients is None or model.precision.compute != "bf16" or model.mesh.layout.weights > 1:
        return []
    call_counts = Counter(name for call in trace.calls for name in call.parameters)
    marked = (item for name in model.weight_names() if hasattr(item := store.parameters[name], "muster_cast"))
    # The gradients of two calls would be added in bfloat16.
    weights = [item for item in marked if call_counts[item.name] == 1 or not needs_gradient(item)]
    return group_slots(lay_out([(item.name, "gradient", tuple(item.shape)) for item in weights]).slots, {}, ())


class CastCopies:
    """The copies of one layout. Those of a bucket are views of one vector."""

    def __init__(self, store: ParameterStore, buckets: Sequence[Sequence[Slot]]) -> None:
        self._vectors: list[tuple[DeviceArray, list[DeviceArray]]] = []
        """Each bucket's vector, and flat views of its weights."""
        self._pairs: list[tuple[Parameter, Parameter]] = []
        for slots in buckets:
            weights = [DeviceArray(make_tensor(store.arrays[slot.name]).reshape(-1)) for slot in slots]
            vector = make_empty((sum(item.size for item in weights),), to_numpy_type(bfloat16))
            self._vectors.append((vector, weights))
            for name, view in split_bucket(slots, vector).items():
                self._pairs.append((store.parameters[name], _create_copy(store.parameters[name], view)))
        self.leaves = {f"{copy.name} cast": copy for _, copy in self._pairs if needs_gradient(copy)}

    def refresh(self) -> None:
        """Cast the present weights. The micro-batches that are in flight have read the same values."""
        for vector, weights in self._vectors:
            vector[...] = concatenate(weights).astype(vector.dtype)

    @contextmanager
    def offering(self) -> Iterator[None]:
        """Let the cells read the copies within the context. Other passes, such as rollouts, read the weights."""
        for weight, copy in self._pairs:
            weight.muster_cast = copy
        try:
            yield
        finally:
            for weight, _ in self._pairs:
                weight.muster_cast = None


def _create_copy(weight: Parameter, value: DeviceArray) -> Parameter:
    is_trained = needs_gradient(weight)
    copy = Parameter(np.zeros(1, np.float32), weight.name, requires_grad=is_trained)
    copy.muster_trained = is_trained
    copy.muster_is_cast = True
    bind(copy, value)
    autograd.track(copy, is_trained)
    return copy
