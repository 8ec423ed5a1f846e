"""A rank's share of the model in any execution mode: its parameters, gradient buffers, loss scale and optimizer."""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial

import numpy as np
from mindspore import Parameter, Tensor

from workers import get_package_name
from workers.collectives.tied import TiedWeight
from workers.common.messages.reason import Reason
from workers.common.wire.protocol import Precision
from workers.compute.cells.half_storage import get_storage, has_half_storage
from workers.compute.cells.loss_reader import is_script_loss
from workers.compute.cells.loss_scale import LOSS_SCALE_KEY, LossScale, make_scaling
from workers.compute.cells.parameters import buffers
from workers.compute.device.arrays import LINK, Value, make_full, view_tensor, wait_for
from workers.compute.device.transfer import create_transfer
from workers.compute.engine.accumulation import find_device_kinds
from workers.compute.engine.device_gradients import DeviceGradients, find_sum_type
from workers.compute.engine.network import Network
from workers.compute.engine.notes import notes_of
from workers.compute.engine.supervisor import Supervisor
from workers.compute.optimizers.averaging import allocate_averages
from workers.compute.optimizers.lazy_rows import LazyRows
from workers.compute.optimizers.learning_rate import create_rate_reader
from workers.compute.optimizers.sharding import RankOptimizer
from workers.compute.rng.dropout import keys
from workers.numerics.digests import GradientHasher, are_finite
from workers.numerics.flat_buffer import Floats, Kind, Slot, lay_out
from workers.numerics.mesh import Mesh
from workers.numerics.policies.loss_scale import (
    MIN_SCALE,
    find_divisor,
    find_min_scale,
    resolve_loss_scale,
    update_loss_scale,
)
from workers.numerics.state import Array, Setting

GRADIENTS: Mapping[str, Kind] = {"fp32": "gradient", "bf16": "rounded"}
"""The reduction kind for each gradient precision."""
ONE = np.float32(1)
GradientObserver = Callable[[Sequence[Tensor]], None]
"""Takes the gradients that the optimizer is about to get, in the order of `update.updated`."""


class Model:
    """The training state of the rank that holds the parameters `held`.

    `views` holds the values (see Transfer.views), and `notes` holds warnings for the user. `tied` lists the trained
    weights and buffers with several uses in this rank's pipeline. Each local use of a weight gets its own slot.
    `previous` is the rank's model in another layout, whose moving averages this one shares.
    """

    def __init__(  # noqa: PLR0913
        self,
        network: Network,
        held: Sequence[Parameter],
        update: RankOptimizer,
        mesh: Mesh,
        precision: Precision,
        zeros: Callable[[int], Floats],
        tied: Sequence[TiedWeight] = (),
        previous: "Model | None" = None,
    ) -> None:
        self.network = network
        self.program = network.program
        self.mesh = mesh
        self.precision = precision
        self.update = update
        self.optimizer = update.optimizer
        self.supervisor: Supervisor | None = vars(self.optimizer).get("muster_supervisor")
        self.weights = update.weights
        self.scale = update.scale
        self._held = {item.name: item for item in held}
        self._zeros = zeros
        requested_scale = resolve_loss_scale(precision.loss_scale, precision.compute)
        self.scaler = None if requested_scale == 1.0 else LossScale(requested_scale)
        """Muster's loss scale, applied in addition to the optimizer's own `scale`."""
        is_scaled = self.scaler is not None or self.scale != 1.0 or is_script_loss(self.program)
        self.scales_mean = requested_scale != 0.0 and (is_scaled or precision.compute == "fp16")
        """Whether the loss scale is fixed. It then applies to a micro-batch's mean loss during the backward pass."""
        self._rounds_divisor = not (is_script_loss(self.program) and self.program.network.has_nonlinear_backward)
        """A nonlinear backward pass must get the gradient of the mean itself, although that division rounds."""
        self.scaling = None
        if is_scaled or self.scales_mean:
            rounds = self._rounds_divisor
            self.scaling = make_scaling(self.scale, self.scaler, scales_mean=self.scales_mean, rounds=rounds)
        self._min_scale = MIN_SCALE
        self.settings = dict(update.settings)
        if self.scaler is not None and not self.scaler.follows:
            self.settings[LOSS_SCALE_KEY] = Setting(np.array([requested_scale, 0], np.float32), is_constant=True)
        self.buffers = {
            item.parameter.name: item.kind
            for item in buffers(network.roots, self.program)
            if item.parameter.name in self._held
        }
        """The reduction of each buffer."""
        self.unsharded_optimizer = frozenset(f"optimizer/{name}" for name in update.unsharded_state)
        self.others = frozenset(item.name for item in self.weights) - {item.name for item in update.updated}
        """The weights that other ranks update."""
        self.notes = (*network.describe_modes(), *notes_of(self.program, network.roots, self.weights, self.scale))
        self.tied = tuple(tied)
        uses = {item.name: [item.name] for item in self.weights}
        uses |= {item.name: [name for name, stage in item.uses + item.copies if stage == mesh.stage] for item in tied}
        copies = {name for item in tied for name, _ in item.copies}
        self.gradient_slots = {slot for item in self.weights for slot in uses[item.name]} - copies
        """The names of the gradient slots that do not depend on the layout."""
        gradient_kind = GRADIENTS[precision.gradients]
        self.layout = lay_out(
            [(name, gradient_kind, tuple(item.shape)) for item in self.weights for name in uses[item.name]]
            + [(name, kind, tuple(self._held[name].shape)) for name, kind in self.buffers.items()]
        )
        self.slots = {slot.name: slot for slot in self.layout.slots}
        self.reduced = self.flat()
        """The result of the all-reduce. The next step accumulates in it."""
        totals = {item.name: self.slots[uses[item.name][0]] for item in self.weights}
        self.device_gradients = self._create_device_gradients(gradient_kind, totals)
        """Set on NPUs, where `reduced` holds gradients only on their way through the host."""
        on_host = {name: slot.view(self.reduced) for name, slot in totals.items()}
        self.gradients: Mapping[str, Array] = on_host if self.device_gradients is None else self.device_gradients
        """Each weight's total gradient, for reading. An NPU with ZeRO-1 may have only those that it applies."""
        self.reduced_buffers = {slot.name: slot.view(self.reduced) for slot in self.layout.buffers}
        """Each buffer's reduced update within `reduced`."""
        hashed = totals if self.device_gradients is None else {}
        self.hasher = GradientHasher(self.reduced, hashed, {item.name for item in tied})
        self.parameters = dict(self._list_state())
        """The parameters of the training state, by their keys in it."""
        self._lazy_rows = LazyRows(self.optimizer, network.sparse_tables, self.parameters)
        self.notes += tuple(self._lazy_rows.notes)
        self.half_stored = frozenset(name for name, item in self._held.items() if has_half_storage(item))
        self.averaged = tuple(self._list_averaged())
        """The weights and buffers whose moving averages this rank holds."""
        shared = {} if previous is None else previous.averages
        self.averages: Mapping[str, Tensor] = allocate_averages([self._held[name] for name in self.averaged], shared)
        """The rest of the training state, by key. No graph reads it."""
        stored = {name: get_storage(item) for name, item in self.parameters.items()} | dict(self.averages)
        self.transfer = create_transfer(stored, [cell.key for cell in network.generators])
        self.views = self.transfer.views
        self.read_learning_rate = create_rate_reader(update, self.parameters, self.transfer)
        self.device_kinds = find_device_kinds(self.layout) if LINK.is_copying else frozenset[Kind]()
        """The reductions whose micro-batches are accumulated on the device."""
        accumulates_on_host = LINK.is_copying and gradient_kind not in self.device_kinds
        if accumulates_on_host and self.weights:
            self.notes += (Reason.of("heard_host_accumulation"),)
        inputs = self.transfer.inputs([on_host[item.name] for item in update.updated])
        self._take_gradients = inputs if self.device_gradients is None else self.device_gradients.take

    def _create_device_gradients(self, kind: Kind, totals: Mapping[str, Slot]) -> DeviceGradients | None:
        if (dtype := find_sum_type(kind)) is None:
            return None
        tied = {name for item in self.tied for name, _ in item.uses + item.copies}
        updated = [item.name for item in self.update.updated]
        return DeviceGradients(self.layout, self.reduced, dtype, totals, tied, self.update.shares, updated)

    @property
    def loss_scale(self) -> float:
        """The total factor by which the accumulated and reduced gradients are scaled."""
        return self.scale if self.scaler is None else self.scale * self._read_scale()

    def find_divisor(self, weight: float) -> float:
        """Return what `loss_scale` is divided by during the backward pass of a micro-batch with this loss weight."""
        if not self.scales_mean:
            return 1.0
        return find_divisor(weight) if self._rounds_divisor else float(weight)

    def set_min_scale(self, loss_weights: Iterable[float]) -> None:
        """Set how far a dynamic scale may fall in the step whose micro-batches have these loss weights."""
        if self.scaler is not None:
            self._min_scale = find_min_scale(float(max(loss_weights)))

    def may_overflow(self) -> bool:
        """Return whether a non-finite loss can still be handled by lowering the loss scale."""
        return self.scaler is not None and self.scaler.follows and self._read_scale() > self._min_scale

    @property
    def has_custom_update(self) -> bool:
        """Whether user code sees the gradients before they reach the weights."""
        is_stock = type(self.optimizer).__module__.startswith(("mindspore.", f"{get_package_name()}.compute."))
        return self.program.on_gradients is not None or not is_stock

    def has_overflowing_buffer(self) -> bool:
        """Return whether the reduced step would make a finite buffer, such as a moving variance, non-finite."""
        non_finite = (name for name, value in self.reduced_buffers.items() if not are_finite(value))
        return any(np.isfinite(self.transfer.read(name)).all() for name in non_finite)

    def metrics(self) -> dict[str, float]:
        """Return the built-in metrics."""
        return {} if self.scaler is None else {"loss_scale": self._read_scale()}

    def update_loss_scale(self, *, overflows: bool) -> None:
        """Update the dynamic loss scale."""
        if self.scaler is not None and self.scaler.follows:
            scale, good_steps = self.views[LOSS_SCALE_KEY]
            self.views[LOSS_SCALE_KEY][:] = update_loss_scale(
                float(scale), int(good_steps), overflows=overflows, minimum=self._min_scale
            )

    def flat(self) -> Floats:
        """Allocate a zeroed flat gradient buffer."""
        return self.layout.empty(self._zeros)

    def weight_names(self) -> tuple[str, ...]:
        """Return the names of the parameters of the network and its loss, dropout keys left out."""
        return tuple(sorted(self._held))

    def reseed(self, seed: int, step: int, micro_batch: int) -> None:
        """Derive the RNG keys of the next pass from (seed, step, micro-batch)."""
        self.transfer.draw(keys(seed, step, micro_batch, self.network.generators))

    def move_gradients_to_host(self) -> None:
        """Make `reduced` hold the reduced gradients, so that they can be saved or replaced there."""
        if self.device_gradients is not None:
            self.device_gradients.unload()

    def apply(self, factor: np.float32 = ONE, observe: GradientObserver | None = None) -> None:
        """Apply the reduced gradients, multiplied by `factor`. This may overwrite or free them."""
        if self.update.graph is not None:
            with self._lazy_rows.keeping_unused(self.gradients, self.transfer):
                gradients = self._take_gradients(factor)
                if observe is not None:
                    observe(gradients)
                run = partial(self.transfer.run, self.update.graph)
                if self.supervisor is None:
                    wait_for(run(gradients))
                else:
                    self.supervisor.apply(run, gradients, self._list_writable)

    def _list_writable(self) -> dict[str, Value]:
        keys = {cell.key.name: view_tensor(cell.key) for cell in self.network.generators}
        return {name: self.transfer.get_value(name) for name in self.parameters} | keys

    @contextmanager
    def restoring_buffers(self) -> Iterator[Mapping[str, Value]]:
        """Undo the buffer updates made within the context, and yield the values before them."""
        before = {name: self.transfer.get_value(name).copy() for name in self.buffers}
        try:
            yield before
        finally:
            for name, value in before.items():
                self.transfer.get_value(name)[...] = value

    def read_buffer_updates(
        self, names: Collection[str], before: Mapping[str, Value], samples: int
    ) -> Iterator[tuple[str, Value]]:
        """Yield a micro-batch's contribution to each buffer among `names`."""
        for name in self.buffers.keys() & names:
            value = self.transfer.get_value(name)
            match self.buffers[name]:
                case "mean":
                    yield name, value * make_full((), samples, np.float32)
                case "sum":
                    yield name, value - before[name]
                case _:
                    yield name, value

    def _read_scale(self) -> float:
        return float(self.transfer.read(LOSS_SCALE_KEY)[0])

    def _list_averaged(self) -> Iterator[str]:
        """Yield the weights that this rank updates, and the statistics. A count or a maximum has no useful average."""
        if self.program.ema_decay is not None:
            yield from (item.name for item in self.update.updated)
            yield from (name for name, kind in self.buffers.items() if kind == "mean")

    def _list_state(self) -> Iterator[tuple[str, Parameter]]:
        seen = {id(cell.key) for cell in self.network.generators} | {id(item) for item in self.update.scratch}
        groups = {
            "": self._held.values(),
            "extra/": self.program.extra_state,
            "optimizer/": self.optimizer.get_parameters(),
            "precision/": [] if self.scaler is None else [self.scaler.state],
        }
        for prefix, parameters in groups.items():
            for parameter in parameters:
                if id(parameter) not in seen:
                    seen.add(id(parameter))
                    yield prefix + parameter.name, parameter
