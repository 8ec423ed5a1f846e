"""The conditions under which a rank may prefetch: enough memory, and a dataset that leaves the model alone."""

from functools import partial
from pathlib import Path
from typing import Any

from mindspore import Tensor

from workers.common.wire.protocol import MemoryBudget
from workers.compute.optimizers.eager.value_hasher import ValueHasher
from workers.data.prefetch.loader import Safeguards
from workers.memory.system import read_counters, read_node_memory
from workers.program import Program


class StateHasher(ValueHasher):
    """Hashes tensors by identity, since the worker cannot read them."""

    def _describe(self, value: Any, path: str) -> object:
        return id(value) if isinstance(value, Tensor) else super()._describe(value, path)


def create_safeguards(program: Program, optimizer: Any, budget: MemoryBudget, patience: float) -> Safeguards | None:
    """Return the safeguards for a program, or None if it forbids prefetching."""
    if not program.prefetch:
        return None
    model = (program.network, program.loss, program.on_gradients, optimizer)
    return Safeguards(partial(_has_memory_to_fork, budget), lambda: StateHasher(()).add(model), patience)


def _has_memory_to_fork(budget: MemoryBudget) -> bool:
    """Assume the worst case, in which the worker keeps an old copy of every private page."""
    status = read_counters(Path("/proc/self/status"))
    node = read_counters(Path("/proc/meminfo"))
    private = status.get("RssAnon", status["VmRSS"])
    ranks = max(1, budget.node_ranks)
    limit = budget.limit or read_node_memory() // (2 * ranks)
    fits_limit = 2 * private + status.get("RssShmem", 0) <= limit
    fits_node = 2 * private * ranks <= node.get("MemAvailable", 0)
    return fits_limit and fits_node
