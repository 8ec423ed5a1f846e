"""The optimizer's reproducibility probe: the same update twice, on generated values in scratch memory.

It neither reads nor changes the weights or the optimizer state, and its digest does not depend on the layout.
"""

import logging
import re
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from functools import partial

import numpy as np
from mindspore import Parameter, nn

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.compute.cells.silence import silencing
from workers.compute.device.arrays import Value, digest_arrays, make_tensor
from workers.compute.device.faults import raise_if_fault
from workers.compute.device.runtime import read_clock
from workers.compute.optimizers.deferred import initialize
from workers.compute.optimizers.eager.sharder import OptimizerSharder
from workers.compute.optimizers.factory import count_listed_rates
from workers.compute.optimizers.memory import allocate_like, bind, restoring_bindings
from workers.numerics.state import Array

log = logging.getLogger(__name__)
MAX_SAMPLED_BYTES = 16 << 20
MIN_SHARED_BYTES = 16 << 10
PATTERN = np.random.RandomState(0).uniform(-0.1, 0.1, 4099).astype(np.float32)


def probe_optimizer(sharder: OptimizerSharder, reseed: Callable[[], None]) -> str:
    """Return the digest of an update. Raise ProgramError if it is not deterministic or has hidden state.

    `reseed` resets the keys of Muster's random operators.
    """
    search = sharder.search
    if sharder.program.on_gradients is None and not search.reads_values:
        for optimizer in search.build_candidates(_sample(search.trained)):
            try:
                return _update_twice(sharder, optimizer, reseed)
            except ProgramError:
                raise
            except Exception as error:  # user code may raise anything on a subset; its own errors recur below
                raise_if_fault(error)
                log.info("the optimizer does not run on a sample of the parameters", exc_info=True)
    return _update_twice(sharder, search.whole, reseed)


def time_update(sharder: OptimizerSharder) -> float:
    """Return the seconds of an update of all weights, in scratch memory."""
    seconds: list[float] = []
    has_one_rate = 1 in count_listed_rates(sharder.search.whole)  # a job of one step has no rate for a second update

    def run_timed(update: Callable[[], object]) -> None:
        if not has_one_rate:
            update()  # touches the scratch pages
        began = read_clock()
        update()
        seconds.append(read_clock() - began)

    _prepare_update(sharder, sharder.search.whole, lambda: None, run_timed)()
    return seconds[0]


def _sample(weights: Sequence[Parameter]) -> list[Parameter]:
    """Return the smallest weight of each type and number of dimensions. Large ones are omitted if possible."""
    ordered = sorted(weights, key=lambda item: -item.nbytes)
    chosen = {(item.dtype, item.ndim): item for item in ordered if item.nbytes <= MAX_SAMPLED_BYTES}
    return list(chosen.values()) or ordered[-1:]


def _update_twice(sharder: OptimizerSharder, optimizer: nn.Optimizer, reseed: Callable[[], None]) -> str:
    run = _prepare_update(sharder, optimizer, reseed, lambda update: update(), checks_stock=True)
    digest = run()
    if run() != digest:
        raise ProgramError(Reason.of("refused_update"))
    return digest


def _prepare_update(
    sharder: OptimizerSharder,
    optimizer: nn.Optimizer,
    reseed: Callable[[], None],
    call: Callable[[Callable[[], object]], object],
    *,
    checks_stock: bool = False,
) -> Callable[[], str]:
    """Return a function that binds new scratch memory, passes the update to `call`, and returns the digest."""
    search = sharder.search
    update = sharder.make_update(optimizer, checks_stock=checks_stock)
    extra = {id(item): item.asnumpy() for item in sharder.program.extra_state}
    used = {*map(id, (*optimizer.parameters, *update.hash_variables().parameters)), *extra}
    external = [item for key, item in search.external.items() if key in used]
    state = search.list_state(optimizer)

    def fill_external(item: Parameter, zeros: Array) -> None:
        if id(item) in extra:
            zeros[...] = extra[id(item)]
        else:
            _generate(zeros, PATTERN)

    def run() -> str:
        scratch = Scratch()
        with restoring_bindings([*external, *state]):
            with search.rewinding_generators():
                for parameters, fill in ((external, fill_external), (state, initialize)):
                    for item in parameters:
                        bind(item, scratch.get(item, fill))
            reseed()
            gradients = [make_tensor(scratch.get(item, _fill_gradient)) for item in optimizer.parameters]
            with silencing() if "muster_supervisor" in vars(optimizer) else nullcontext():  # a script's cell may log
                call(lambda: update(*(item.float() for item in gradients)))
            return scratch.digest()

    return run


class Scratch:
    """Scratch arrays. Large tensors whose names differ only in numbers share one, so depth adds no memory."""

    def __init__(self) -> None:
        self._arrays: dict[object, Value] = {}

    def get(self, item: Parameter, fill: Callable[[Parameter, Array], None]) -> Value:
        """Return the array for a parameter. `fill` initializes a new one."""
        name = item.name if item.nbytes < MIN_SHARED_BYTES else re.sub(r"\b\d+\b", "", item.name)
        key = name, item.shape, item.dtype, fill
        if key not in self._arrays:
            self._arrays[key] = allocate_like(item, partial(fill, item))
        return self._arrays[key]

    def digest(self) -> str:
        """Hash all arrays."""
        return digest_arrays([*self._arrays.values()]).hex()


def _fill_gradient(_: Parameter, array: Array) -> None:
    _generate(array, PATTERN[1:])


def _generate(array: Array, pattern: Array) -> None:
    flat = array.reshape(-1)
    rest = flat.size % pattern.size
    flat[:rest] = pattern[:rest]
    flat[rest:].reshape(-1, pattern.size)[...] = pattern
