"""The tensors of Qwen3-30B-A3B and DeepSeek-V3 under the fine-tuning recipe's names, and their placement in a layout.

The names are written out, so that MindSpore is not needed. Muster's own functions place them.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache

from workers.collectives.tensor_parallel import assign_partitions
from workers.common.storage.checkpoints.checkpoint import assign
from workers.common.wire.protocol import Layout
from workers.numerics.mesh import Mesh
from workers.numerics.placement import BlockCall, ParameterInfo, Partition, Trace, choose_stages
from workers.numerics.slices import SliceInfo
from workers.numerics.weight_sharding import shard_weights
from workers.weights.index import Origin

Shape = tuple[int, ...]
MOMENTS = ("exp_avg", "exp_avg_sq")
"""AdamW's tensors for each weight."""


@dataclass(frozen=True)
class DeepSeek:
    """What DeepSeek-V3 adds to the sizes of a `Model`. Its shared expert is as wide as the others."""

    dense_layers: int = 3
    dense_width: int = 18432
    query_rank: int = 1536
    key_value_rank: int = 512
    rotary_size: int = 64


@dataclass(frozen=True)
class Model:
    """A mixture of experts and the recipe's options. The defaults describe the full training of Qwen3-30B-A3B."""

    layers: int = 48
    experts: int = 128
    hidden: int = 2048
    expert_width: int = 768
    heads: int = 32
    key_value_heads: int = 4
    head_size: int = 128
    vocabulary: int = 151936
    parts: int = 1
    """The recipe's tensor-parallel partitions: at least the layout's tensor-parallel degree."""
    lora: int = 0
    """The LoRA rank, or 0."""
    lora_targets: tuple[str, ...] = ("q_proj", "v_proj")
    deepseek: DeepSeek | None = None
    """Only for full training, in which the routers' biases change."""


DEEPSEEK_V3 = Model(61, 256, 7168, 2048, heads=128, key_value_heads=128, vocabulary=129280, deepseek=DeepSeek())
"""Without multi-token prediction."""


@dataclass(frozen=True, slots=True)
class Weight:
    """A parameter of the network or the loss."""

    name: str
    shape: Shape
    origin: Origin
    """The tensor of the Hugging Face files that it stores."""
    is_trained: bool
    call: int
    """The index of the block that uses it: the embedding, a layer, or the last norm with the head."""
    partition: Partition | None
    is_buffer: bool = False

    @property
    def nbytes(self) -> int:
        """Its size in float32."""
        return 4 * math.prod(self.shape)


@dataclass(frozen=True)
class Share:
    """The tensors of one mesh position."""

    weights: tuple[Weight, ...]
    trained: tuple[Weight, ...]
    """The weights that have gradients."""
    updated: tuple[Weight, ...]
    """The trained weights whose optimizer state this position holds."""

    @property
    def shapes(self) -> dict[str, Shape]:
        """The weights and AdamW's moments, by their names in the training state."""
        moments = {f"optimizer/{kind}.{each.name}": each.shape for kind in MOMENTS for each in self.updated}
        return {each.name: each.shape for each in self.weights} | moments


@cache
def list_weights(model: Model) -> tuple[Weight, ...]:
    """Return the weights of all partitions, in the order of their blocks."""
    last = model.layers + 1
    weights = [*_list_table(model, "embed_tokens.partitions", "model.embed_tokens", 0)]
    for layer in range(model.layers):
        weights += _Layer(model, layer).list_weights()
    weights.append(Weight("norm.weight", (model.hidden,), Origin("model.norm.weight"), not model.lora, last, None))
    return *weights, *_list_table(model, "partitions", "lm_head", last)


@cache
def place_weights(model: Model, layout: Layout) -> tuple[Share, ...]:
    """Return the tensors of each mesh position of a replica."""
    weights = list_weights(model)
    trace = _create_trace(weights)
    stages = choose_stages(trace, Mesh(layout))
    optimizer_bytes = {each.name: len(MOMENTS) * each.nbytes for each in weights if each.is_trained}
    shardings = {}
    held = []
    for position in range(layout.network):
        mesh = Mesh(layout, position)
        own = range(*assign_partitions(model.parts, layout.tensor, ())[mesh.tensor_rank])
        partitions = {(index, model.parts) for index in own}
        calls = {call for stage in mesh.virtual_stages for call in range(*stages[stage])}
        local = [each for each in weights if each.call in calls and each.partition in (None, *partitions)]
        if layout.weights > 1:
            if mesh.tensor_rank not in shardings:  # the owners are the same in all stages
                shardings[mesh.tensor_rank] = shard_weights(trace, stages, mesh, partitions, optimizer_bytes)
            local = [each for each in local if shardings[mesh.tensor_rank].is_held(each.name, mesh.weight_rank)]
        held.append(_shard_optimizer(local, layout.optimizer))
    return tuple(shares[index] for index in range(layout.optimizer) for shares in held)


def _shard_optimizer(weights: Sequence[Weight], degree: int) -> list[Share]:
    trained = tuple(each for each in weights if each.is_trained)
    owned = map(set, assign({each.name: each.nbytes for each in trained}, degree))
    return [Share(tuple(weights), trained, tuple(each for each in trained if each.name in names)) for names in owned]


def _create_trace(weights: Sequence[Weight]) -> Trace:
    """Return a forward pass whose blocks take equal times."""
    names: dict[int, set[str]] = {}
    for each in weights:
        names.setdefault(each.call, set()).add(each.name)
    calls = (BlockCall(str(index), 1.0, frozenset(used), frozenset(), (), index=index) for index, used in names.items())
    infos = {
        each.name: ParameterInfo(each.nbytes, each.is_trained, each.is_buffer, each.partition, False)
        for each in weights
    }
    return Trace(tuple(calls), infos, ())


def _list_table(model: Model, prefix: str, stored: str, call: int) -> Iterator[Weight]:
    for index in range(model.parts):
        shape, origin = _slice(f"{stored}.weight", (model.vocabulary, model.hidden), 0, (index, model.parts))
        yield Weight(f"{prefix}.{index}.weight", shape, origin, not model.lora, call, (index, model.parts))


def _slice(stored: str, whole: Shape, axis: int, partition: Partition) -> tuple[Shape, Origin]:
    """Return the shape and the origin of one of a tensor's equal slices."""
    index, parts = partition
    size = whole[axis] // parts
    info = SliceInfo(stored, whole, axis, index * size) if parts > 1 else None
    return (*whole[:axis], size, *whole[axis + 1 :]), Origin(stored, slice=info)


@dataclass(frozen=True)
class _Layer:
    model: Model
    index: int

    def list_weights(self) -> Iterator[Weight]:
        """Yield the weights of a decoder layer."""
        model = self.model
        for name in ("input_layernorm.weight", "post_attention_layernorm.weight"):
            yield self._create(name, name, (model.hidden,))
        if model.deepseek:
            yield from self._list_latent_attention(model.deepseek)
            yield from self._list_deepseek_mlp(model.deepseek)
            return
        for name in ("q_norm", "k_norm"):
            yield self._create(f"self_attn.{name}_weight", f"self_attn.{name}.weight", (model.head_size,))
        queries = model.heads * model.head_size
        keys = model.key_value_heads * model.head_size
        yield from self._list_projection("q_proj", (queries, model.hidden), 0)
        yield from self._list_projection("k_proj", (keys, model.hidden), 0)
        yield from self._list_projection("v_proj", (keys, model.hidden), 0)
        yield from self._list_projection("o_proj", (model.hidden, queries), 1)
        yield self._create("mlp.router.gate.weight", "mlp.gate.weight", (model.experts, model.hidden))
        for expert in range(model.experts):
            yield from self._list_expert(expert)

    def _list_latent_attention(self, sizes: DeepSeek) -> Iterator[Weight]:
        model = self.model
        latents = (
            ("q_a_proj", "q_a_proj", "q_a_layernorm", sizes.query_rank, 0),
            ("kv_a_proj", "kv_a_proj_with_mqa", "kv_a_layernorm", sizes.key_value_rank, sizes.rotary_size),
        )
        for cell, stored, norm, rank, rotated in latents:
            shape = rank + rotated, model.hidden
            yield self._create(f"self_attn.{cell}.partitions.weight", f"self_attn.{stored}.weight", shape)
            yield self._create(f"self_attn.{norm}.weight", f"self_attn.{norm}.weight", (rank,))
        width = model.heads * model.head_size
        queries = width + model.heads * sizes.rotary_size, sizes.query_rank
        yield from self._list_slices("self_attn.heads", "q_proj", "self_attn.q_b_proj", queries, 0)
        expansion = 2 * width, sizes.key_value_rank
        yield from self._list_slices("self_attn.heads", "kv_proj", "self_attn.kv_b_proj", expansion, 0)
        yield from self._list_slices("self_attn.heads", "o_proj", "self_attn.o_proj", (model.hidden, width), 1)

    def _list_deepseek_mlp(self, sizes: DeepSeek) -> Iterator[Weight]:
        model = self.model
        if self.index < sizes.dense_layers:
            yield from self._list_mlp("mlp", "mlp", sizes.dense_width)
            return
        yield self._create("mlp.router.weight", "mlp.gate.weight", (model.experts, model.hidden))
        bias = self._create("mlp.router.bias", "mlp.gate.e_score_correction_bias", (model.experts,))
        yield replace(bias, is_trained=False, is_buffer=True)
        for expert in range(model.experts):
            yield from self._list_expert(expert)
        yield from self._list_mlp("mlp.shared_expert", "mlp.shared_experts", model.expert_width)

    def _list_mlp(self, cell: str, stored: str, width: int) -> Iterator[Weight]:
        shape = width, self.model.hidden
        for name in ("gate_proj", "up_proj"):
            yield from self._list_slices(cell, name, f"{stored}.{name}", shape, 0)
        yield from self._list_slices(cell, "down_proj", f"{stored}.down_proj", shape[::-1], 1)

    def _list_slices(self, cell: str, name: str, stored: str, shape: Shape, axis: int) -> Iterator[Weight]:
        """Yield the weight of the projection `name` in each partition of a cell."""
        for index in range(self.model.parts):
            prefix = f"{cell}.partitions.{index}" if self.model.parts > 1 else f"{cell}.partitions"
            yield self._create(f"{prefix}.{name}.weight", f"{stored}.weight", shape, index, axis)

    def _list_projection(self, name: str, shape: Shape, axis: int) -> Iterator[Weight]:
        """Yield the slices of an attention projection and of one LoRA factor, and the other factor."""
        model = self.model
        sliced = {"weight": ("weight", shape)}
        if model.lora and name in model.lora_targets:
            factors = [("lora_A", (model.lora, shape[1])), ("lora_B", (shape[0], model.lora))]
            shared, shared_shape = factors.pop(axis)
            yield self._create(f"self_attn.{name}_{shared}_weight", f"self_attn.{name}.{shared}.weight", shared_shape)
            sliced["lora.factor"] = f"{factors[0][0]}.weight", factors[0][1]
        for index in range(model.parts):
            prefix = f"self_attn.partitions.{index}" if model.parts > 1 else "self_attn.partitions"
            for suffix, (stored, whole) in sliced.items():
                yield self._create(f"{prefix}.{name}.{suffix}", f"self_attn.{name}.{stored}", whole, index, axis)

    def _list_expert(self, expert: int) -> Iterator[Weight]:
        model = self.model
        index, number = divmod(expert, model.experts // model.parts)
        prefix = f"mlp.experts.{index}" if model.parts > 1 else "mlp.experts"
        widening = model.expert_width, model.hidden
        for name, shape in {"gate_proj": widening, "up_proj": widening, "down_proj": widening[::-1]}.items():
            tensors = {"base": ("weight", shape)}
            if model.lora and name in model.lora_targets:
                tensors["lora_a"] = "lora_A.weight", (model.lora, shape[1])
                tensors["lora_b"] = "lora_B.weight", (shape[0], model.lora)
            for cell, (stored, whole) in tensors.items():
                key = f"{prefix}.{name}.{cell}.weight_{number}"
                yield self._create(key, f"mlp.experts.{expert}.{name}.{stored}", whole, index)

    def _create(self, name: str, stored: str, shape: Shape, part: int | None = None, axis: int | None = None) -> Weight:
        """Return a weight of partition `part`, if any. With `axis`, it is a slice of a tensor of `shape`."""
        model = self.model
        origin = Origin(f"model.layers.{self.index}.{stored}")
        partition = None if part is None else (part, model.parts)
        if partition is not None and axis is not None:
            shape, origin = _slice(origin.name, shape, axis, partition)
        is_trained = not model.lora or ".lora_" in stored
        return Weight(f"layers.{self.index}.{name}", shape, origin, is_trained, self.index + 1, partition)
