"""A config.json of transformers 4 or 5 in one spelling, and the attention window of each of its layers."""

from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from ..option_groups.training import BIAS_UPDATE_RATE, MTP_LOSS_WEIGHT
from ..options import require, require_choice, require_integer
from ..settings import Params

# The values in `layer_types`.
FULL = "full_attention"
SLIDING = "sliding_attention"
LINEAR = "linear_attention"
LAYER_SELECTORS = ("use_sliding_window", "max_window_layers", "sliding_window_pattern")
"""Fields that select the sliding-window layers unless config.json has `layer_types`."""
PREDICTION_LAYERS = "num_nextn_predict_layers"
QUERIES_AND_VALUES = ("q_proj", "v_proj")
"""The default LoRA targets of peft."""
Window = tuple[Any, Container[int]]
"""The size of the sliding window or None, and the layers that use it unless config.json has `layer_types`."""


@dataclass(frozen=True)
class SigmoidRouting:
    """A router with sigmoid scores and a bias, which chooses experts from `top_groups` of `groups`."""

    groups: int
    top_groups: int
    scale: float
    """The factor of the routed experts' outputs."""


@dataclass(frozen=True)
class ExpertsConfig:
    """The mixture of experts that replaces the MLP in `layers`."""

    layers: tuple[int, ...]
    count: int
    top_k: int
    width: int
    normalizes: bool
    """Whether the weights of a token's experts are scaled to a sum of 1."""
    loss_weight: float
    """The coefficient of the load-balancing loss."""
    shared_width: int = 0
    """The width of a further expert that gets every token."""
    routing: SigmoidRouting | None = None
    """Without it, the scores are a softmax, and the shared expert has a gate."""


@dataclass(frozen=True)
class LatentConfig:
    """The latent attention that replaces grouped-query attention."""

    query_rank: int | None
    """The size of the queries' latent vector, if they have one."""
    key_value_rank: int
    rotary_dim: int
    plain_dim: int
    """The dimensions of a query or key that RoPE does not rotate."""
    value_dim: int
    attention_scale: float

    @property
    def key_dim(self) -> int:
        """The size of a query or key."""
        return self.rotary_dim + self.plain_dim

    @property
    def head_dim(self) -> int:
        """The size to which queries, keys and values are padded."""
        return max(self.key_dim, self.value_dim)

    @property
    def cache_dim(self) -> int:
        """The size of a token's latent vector and rotary key in an NPU's cache, to which CANN would pad a copy."""
        size = self.key_value_rank + self.rotary_dim
        return size + -size % 128


@dataclass(frozen=True)
class DeltaNetConfig:
    """The Gated DeltaNet that replaces the attention in `layers`."""

    layers: tuple[int, ...]
    num_key_heads: int
    num_value_heads: int
    key_head_dim: int
    value_head_dim: int
    conv_kernel_dim: int

    @property
    def channels(self) -> int:
        """The total width of the queries, keys and values, which pass through the convolution."""
        return 2 * self.num_key_heads * self.key_head_dim + self.num_value_heads * self.value_head_dim


@dataclass(frozen=True)
class Config:
    """A validated config.json. `Family` describes the fields that it also has."""

    vocab_size: int
    hidden_size: int
    intermediate_size: int
    num_hidden_layers: int
    num_attention_heads: int
    num_key_value_heads: int
    head_dim: int
    rms_norm_eps: float
    initializer_range: float
    tie_word_embeddings: bool
    pad_token_id: int | None
    rope: Mapping[str, Any]
    sliding_rope: Mapping[str, Any]
    """Replaces `rope` in the layers that have a window."""
    rotary_dim: int
    """RoPE rotates this many of a head's first dimensions."""
    windows: tuple[int | None, ...]
    """For each layer, the number of tokens that a token attends to, including itself. None is unlimited."""
    attention_scale: float
    biased: tuple[str, ...]
    """The projections that have a bias."""
    activation: str
    qk_norm: bool
    post_norms: bool
    norm_names: tuple[str, str, str]
    fuses_gate_up: bool
    interleaves_rope: bool
    zero_centered_norms: bool
    scales_embeddings: bool
    gates_attention: bool
    experts: ExpertsConfig | None
    delta_net: DeltaNetConfig | None
    latent: LatentConfig | None
    prediction_layers: int
    """The number of layers for multi-token prediction that the job trains. They follow the others."""
    values: Mapping[str, Any]
    """All fields, including those that only one family has."""


def select_lora_targets(config: Config, params: Params, *, is_routed: bool = False) -> Sequence[str]:
    """Return the projections that get an adapter, in a routed expert or elsewhere.

    vllm-ascend applies no adapter of latent attention, so the default of such a model is the MLPs that get every token.
    """
    if not params.lora:
        return ()
    if not params.lora_targets:
        default = ("up_proj", "down_proj") if config.latent else QUERIES_AND_VALUES
        return () if is_routed else default
    if config.latent and params.lora_targets == QUERIES_AND_VALUES:
        return "q_proj" if config.latent.query_rank is None else "q_b_proj", "kv_b_proj"
    return params.lora_targets


def select_bias_update_rate(params: Params) -> float:
    """Return the step of a sigmoid router's bias. By default, only pretraining without LoRA changes it."""
    return _select_for_pretraining(params, params.bias_update_rate, BIAS_UPDATE_RATE)


def select_prediction_weight(params: Params) -> float:
    """Return the coefficient of multi-token prediction, which only pretraining without LoRA has."""
    return _select_for_pretraining(params, params.mtp_loss_weight, MTP_LOSS_WEIGHT)


def _select_for_pretraining(params: Params, given: float | None, default: float) -> float:
    if given is not None:
        return given
    return default if params.is_pretraining and not params.uses_lora else 0.0


def list_windows(config: Mapping[str, Any], overrides: Mapping[str, Any], window: Window) -> tuple[int | None, ...]:
    """Return the attention window of each layer. As in transformers, `layer_types` takes precedence."""
    size, sliding = window
    count = config["num_hidden_layers"]
    if kinds := config.get("layer_types"):
        require(isinstance(kinds, list), "config.json: layer_types", kinds, "a list")
        for kind in kinds:
            require_choice("config.json: layer_types", kind, [FULL, SLIDING])
            require(size or kind == FULL, "config.json: layer_types", kind, f"{FULL!r}, or an enabled sliding window")
        require(not size or len(kinds) >= count, "config.json: layer_types", kinds, f"{count} entries")
        if size and "layer_types" not in overrides:
            expected = "params.config.layer_types beside it (a list or null), because that field takes precedence"
            for name in LAYER_SELECTORS:
                require(name not in overrides, f"params.config.{name}", overrides.get(name), expected)
        sliding = [index for index, kind in enumerate(kinds) if kind == SLIDING]
    if any(index in sliding for index in range(count)):
        require_integer("config.json: sliding_window", size)
    return tuple(size if index in sliding else None for index in range(count))
