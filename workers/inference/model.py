"""A recipe's decoder outside a rank: loads its weights and an adapter, and computes logits incrementally."""

import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cache, partial
from itertools import accumulate
from math import ceil, prod
from pathlib import Path

import numpy as np
from mindspore import Parameter, from_numpy, nn

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.compute.device.runtime import choose_device, set_mode
from workers.compute.internals import autograd
from workers.compute.internals.deferral import defer_initialization
from workers.compute.internals.thread_pools import MAX_THREADS, run_kernels_inline, set_blas_threads, stop_pool_spinning
from workers.compute.loading.pretrained import find_file_sources, list_parameters
from workers.compute.operators.attention import BlockwiseAttention
from workers.compute.tensor_parallel import vocabulary
from workers.inference.cells import FORMS, GroupedWeights, LocalSum
from workers.inference.folder import ModelFiles
from workers.inference.views import Runner
from workers.memory.system import read_available_memory
from workers.numerics.flat_buffer import aligned_empty
from workers.numerics.state import Array
from workers.program import Context, Program
from workers.rank_hooks import RankHooks
from workers.recipes.finetune.models import read_config
from workers.recipes.finetune.settings import Params
from workers.weights.huggingface.adapter import Adapter, read_adapter
from workers.weights.huggingface.adapter_config import read_json
from workers.weights.pretrained.binding import bind_weight, get_binding
from workers.weights.pretrained.files import index_weights
from workers.weights.pretrained.tying import is_head_tied

MAX_CONTEXT = 32768
PREFILL_CHUNK = 256
"""Prompt tokens per forward pass, which bounds the memory of the attention scores."""


@cache
def start_runtime(threads: int) -> None:
    """Select the CPU, and the thread count of the matrix products. Call this once, before loading a model."""
    choose_device(1)  # MindSpore's threads would spin on the cores that NumPy needs
    run_kernels_inline()
    set_mode("blocks")
    stop_pool_spinning()
    set_blas_threads(min(threads, MAX_THREADS, len(os.sched_getaffinity(0))))


class LanguageModel:
    """A model in fp32, and the cache of the last sequence that it has seen."""

    def __init__(self, files: ModelFiles) -> None:
        # The recipe selects its operators by the device when it is imported.
        from workers.recipes.finetune.models.backends.plain import PlainBackend
        from workers.recipes.finetune.models.decoding.host import HostCache, create_forms
        from workers.recipes.finetune.models.scope import Scope
        from workers.recipes.finetune.training import create_model

        params = Params()
        stored = index_weights([files.weights])
        given = read_json(files.weights / "config.json")
        family, config = read_config(given, params)
        adapter = read_adapter(files.adapter, files.weights) if files.adapter else None
        if adapter:
            config = replace(config, vocab_size=adapter.vocab_size, tie_word_embeddings=adapter.is_tied)
        elif config.tie_word_embeddings:
            config = replace(config, tie_word_embeddings=is_head_tied(files.weights, given))
        self.context: int = min(config.values.get("max_position_embeddings", MAX_CONTEXT), MAX_CONTEXT)
        hooks = RankHooks(
            make_sum=LocalSum,
            make_attention=BlockwiseAttention,
            bind_weight=bind_weight,
            vocabulary=vocabulary,
            make_grouped_linear=GroupedWeights,
            request_half_storage=lambda parameters: None,  # upcasting them for each token would be slow
        )
        backend = PlainBackend(Context(0, {}, Path(), hooks))
        with defer_initialization():
            model = create_model(family, Scope(backend, config, params, stored))
            network = model.create_network([self.context])
        load_weights(network, model.head, files.weights, adapter)
        [self._head] = (item.asnumpy() for item in model.head)
        self._runner = Runner({**create_forms(lambda x, weight: x @ weight.T), **FORMS})
        self._decoder = self._runner.view(network)
        self._create_cache = partial(HostCache, 0, self.context)
        self._cache = self._create_cache()
        self._seen: list[int] = []

    @np.errstate(all="ignore")  # a sigmoid's exponential may overflow, and sampling refuses logits that are not finite
    def compute_logits(self, ids: Sequence[int]) -> Array:
        """Return the logits of the next token. If `ids` extend those of the last call, only the new ones are run."""
        extends_last_call = list(ids[:-1][: len(self._seen)]) == self._seen
        done = len(self._seen) if extends_last_call else 0
        if not done:
            self._cache = self._create_cache()
        self._seen = []  # in case the pass is interrupted
        for begin in range(done, len(ids), PREFILL_CHUNK):
            chunk = np.array([ids[begin : begin + PREFILL_CHUNK]], np.int32)
            self._cache.advance(chunk.size)
            hidden = self._decoder(chunk, self._cache)
        self._seen = list(ids)
        return np.asarray(self._head @ hidden[-1])


def load_weights(network: nn.Cell, head: Sequence[Parameter], folder: Path, adapter: Adapter | None) -> None:
    """Make each parameter a view of its whole tensor in fp32. Raises ProgramError."""
    program = Program(network, optimizer=list, dataset=(), extra_state=head, weights=folder)
    sources = find_file_sources(program, adapter.weights if adapter else None)
    bound = [(item, origin, sources[id(item)]) for item in list_parameters(program) if (origin := get_binding(item))]
    weights = _allocate({origin.name: origin.shape or source.tensors[0].shape for _, origin, source in bound})
    for item, origin, source in bound:
        assert source.axis == 0, "without tensor parallelism, a slice is a range of rows"
        rows = weights[origin.name].reshape(source.tensors[0].shape)[source.offset :][: item.shape[0]]
        source(rows)
        item.init = None
        item.init_mode = None
        item.requires_grad = False
        autograd.rebind(item, from_numpy(rows))
    if adapter:
        adapter.add_updates(weights)


def _allocate(shapes: Mapping[str, tuple[int, ...]]) -> dict[str, Array]:
    """Return aligned views of one array. Each token reads all weights, and only large arrays get huge pages."""
    aligned_sizes = (16 * ceil(prod(shape) / 16) for shape in shapes.values())
    *starts, total = accumulate(aligned_sizes, initial=0)
    needed = 4 * total
    available = read_available_memory()
    if needed > available:
        raise ProgramError(Reason.of("generate_memory", needed=f"{needed / 1e9:.1f}", free=f"{available / 1e9:.1f}"))
    memory = aligned_empty((total,), np.float32)
    places = zip(shapes.items(), starts, strict=True)
    return {name: memory[start : start + prod(shape)].reshape(shape) for (name, shape), start in places}
