"""The backend of plain MindSpore operators, which run on every device and are the reference for the other backends."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from mindspore import Tensor, nn, ops

from ...components import is_long_context
from ...options import require
from ...settings import Params
from .. import experts, long_context, sigmoid_routing
from ..backend import Backend, Documents, HeadOperators, Projections
from ..config import Config, ExpertsConfig
from ..decoder import DecoderLayer, GatedAttention
from ..decoding import host
from ..delta_net import DeltaRule, GatedDeltaNet
from ..layers import GATES, DotProductAttention, Normalize, RotaryHeads, RotaryTables
from ..operators import IS_CPU, SwapAxes, rms_norm
from ..stacked_experts import JoinedGate


class PlainBackend(Backend):
    """Compiles the layers, routes tokens to experts on the host, and decodes in NumPy."""

    is_eager = False
    library = ops
    layer_class: Callable[..., DecoderLayer] = DecoderLayer
    gated_attention_class = GatedAttention
    mark_tokens = staticmethod(experts.mark_tokens)
    add_counts = staticmethod(sigmoid_routing.add_counts)

    def select_norm(self, feeds_matmuls: bool = False) -> Normalize:
        normalize: Normalize = self.ctx.select_rms_norm(rms_norm)
        return normalize

    def create_gate(self, activation: str) -> nn.Cell:
        return GATES[activation]()

    @staticmethod
    def find_documents(positions: Tensor, has_padding: bool) -> Documents | None:
        return None

    def create_head_operators(
        self, config: Config, params: Params, tables: RotaryTables, window: int | None
    ) -> HeadOperators:
        create_attend = self.ctx.BlockwiseAttention if is_long_context(params, tables) else DotProductAttention
        rotaries = [RotaryHeads(config.head_dim, tables) for _ in "qk"]
        return rotaries, create_attend(scale=config.attention_scale), (SwapAxes(), SwapAxes())

    def create_delta_net(self, features: Sequence[nn.Cell], gates: nn.Cell, output: nn.Cell) -> nn.Cell:
        return GatedDeltaNet(features, gates, self.ctx.eager(DeltaRule()), output)

    def create_selector(self, config: ExpertsConfig) -> Callable[..., tuple[Tensor, ...]]:
        if config.routing:
            return partial(sigmoid_routing.select_in_groups, config.top_k, config.routing)
        return partial(experts.select_top, config.top_k)

    def create_expert_partition(
        self, projections: Projections, glu: nn.Cell, span: range, config: ExpertsConfig
    ) -> nn.Cell:
        return experts.ExpertPartition(projections, glu, span, self.functions)

    def create_stacked_partition(
        self, projections: Projections, activation: str, span: range, config: ExpertsConfig
    ) -> nn.Cell:
        glu = JoinedGate(self.create_gate(activation), self.library)
        return self.create_expert_partition(projections, glu, span, config)

    def measure_load(self, choices: Tensor, probabilities: Tensor, is_token: Tensor) -> Tensor:
        return experts.measure_load(choices, probabilities, is_token, self.functions)

    def reduce_activations(self, network: nn.Cell) -> None:
        long_context.reduce_activations(self.ctx, network)

    def select_decoding(self, config: Config, params: Params) -> tuple[Any, Any]:
        require(IS_CPU, "params.objective", params.objective, "one without rollouts, which need CPUs or Ascend NPUs")
        return host.create_forms, host.HostCache
