"""The interface of a model family: its differences from the Llama decoder, and the checks of its config.json."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from typing import Any

from ..option_groups.model import ATTENTION, FUSED_MLP, MLP, PROJECTIONS
from ..options import drop_nulls, read_number, require, require_choice, require_integer
from ..settings import Params
from .config import (
    PREDICTION_LAYERS,
    Config,
    DeltaNetConfig,
    ExpertsConfig,
    LatentConfig,
    Window,
    list_windows,
    select_lora_targets,
    select_prediction_weight,
)
from .rope_config import (
    PARTIAL,
    ROPE_KEYS,
    SLIDING_THETA,
    check_split_scaling,
    merge_rope,
    merge_split_rope,
    read_rope,
    read_rotary_dim,
    split_rope,
)
from .shapes import describe_layer

SIZES = ("vocab_size", "hidden_size", "intermediate_size", "num_hidden_layers", "num_attention_heads")
REAL_FIELDS = ("rms_norm_eps", "initializer_range", "router_aux_loss_coef")
DEFAULTS = {"rms_norm_eps": 1e-6, "initializer_range": 0.02, "tie_word_embeddings": False, "pad_token_id": None}
FIXED = {
    "attention_dropout": 0,
    "is_causal": True,
    "rope_interleaved": False,
}
"""Options of which the decoder implements one value."""
Bias = bool | str
"""Whether projections have a bias or another feature, or the field of config.json that decides it."""
LATENT_BIASES = ("q_a_proj", "kv_a_proj_with_mqa", "o_proj")


def create_decoder(root: Any, table: Sequence[Any], lengths: Sequence[int]) -> Any:
    """Return the Llama decoder, given the root `Scope`, the embedding table and the padded sequence lengths."""
    from .decoder import Decoder  # only a rank loads MindSpore
    from .prediction import PredictingDecoder

    return (PredictingDecoder if root.config.prediction_layers else Decoder)(root, table, lengths)


@dataclass(frozen=True)
class Family:
    """One `model_type` of transformers. The decoder, the planner, the help and the refusals are derived from it."""

    name: str
    """The name in help texts."""
    model_type: str
    architecture: str
    """The class in the `architectures` of config.json."""
    sizes: Mapping[str, int]
    """The default sizes of transformers' config class. Only the planner uses them; fine-tuning requires the sizes."""
    defaults: Mapping[str, Any] = field(default_factory=dict)
    """Its other defaults, where they differ from Llama's."""
    fixed: Mapping[str, Any] = field(default_factory=dict)
    """Further fields of which only one value is implemented. Any other value is refused."""
    attention_bias: Bias = False
    qkv_bias: Bias = False
    """Like `attention_bias`, but excludes the output projection."""
    mlp_bias: Bias = False
    activation: str = "silu"
    """The activation of the MLP's gate: a key of `GATES` in layers.py."""
    activation_field: str = "hidden_act"
    attention_scalar: str = "head_dim"
    """The field whose square root divides the attention scores."""
    qk_norm: Bias = False
    """Whether each head's queries and keys pass through an RMSNorm."""
    post_norms: bool = False
    """Whether the outputs of the attention and the MLP are normalized too."""
    norm_names: tuple[str, str, str] = (
        "post_attention_layernorm",
        "pre_feedforward_layernorm",
        "post_feedforward_layernorm",
    )
    """The norms of a layer after `input_layernorm`, in order. The last two exist only with `post_norms`."""
    fuses_gate_up: bool = False
    """Whether the MLP's gate and up projections are the halves of one tensor."""
    interleaves_rope: Bias = False
    """Whether RoPE rotates pairs of neighboring dimensions, instead of pairs from the two halves."""
    has_prediction_layers: bool = False
    """Whether `num_nextn_predict_layers` adds layers for multi-token prediction."""
    has_published_code: bool = False
    """Whether `auto_map` may name the makers' own code for `architecture`, which computes the same."""
    zero_centered_norms: bool = False
    """Whether norms multiply by 1 + weight."""
    scales_embeddings: bool = False
    """Whether embeddings are multiplied by the square root of the hidden size."""
    splits_rope: bool = False
    """Whether sliding-window layers have their own RoPE parameters."""
    gates_attention: bool = False
    """Whether the query projection also returns a sigmoid gate for each head's output."""
    divides_hidden_size: bool = False
    """Whether transformers loads only a hidden size that is a multiple of the number of heads."""
    wrapper: tuple[str, str] | None = None
    """The `model_type` and architecture of a multimodal model that has this one as its `text_config`."""
    aliases: Mapping[str, str] = field(default_factory=dict)
    """Fields of config.json that transformers also saves under a second name."""
    read_experts: Callable[[Mapping[str, Any]], ExpertsConfig | None] = lambda _: None
    read_delta_net: Callable[[Mapping[str, Any], Mapping[str, Any]], DeltaNetConfig | None] = lambda *_: None
    """Takes config.json and the job's overrides."""
    read_latent: Callable[[Mapping[str, Any]], LatentConfig | None] = lambda _: None
    read_rope: Callable[[Mapping[str, Any]], dict[str, Any]] = read_rope
    read_window: Callable[[Mapping[str, Any]], Window] = lambda _: (None, ())
    create_network: Callable[[Any, Sequence[Any], Sequence[int]], Any] = create_decoder

    def expand_overrides(self, given: Mapping[str, Any], overrides: Mapping[str, Any]) -> dict[str, Any]:
        """Return the top-level fields that `params.config` replaces in config.json, both in training and in the export.

        Numbers are converted, because YAML 1.1 reads 1e6 as a string.
        """
        numbers = {key: read_number(f"params.config.{key}", overrides[key]) for key in REAL_FIELDS if key in overrides}
        merge = merge_split_rope if self.splits_rope else merge_rope
        rope = merge({**self.defaults, **given}, overrides) if overrides.keys() & {*ROPE_KEYS, SLIDING_THETA} else {}
        aliases = {alias: overrides[name] for name, alias in self.aliases.items() if name in overrides}
        return {**aliases, **overrides, **numbers, **rope}

    def parse(self, given: Mapping[str, Any], params: Params) -> Config:
        """Return the configuration with its defaults. Raises ValueError for anything unsupported."""
        config: dict[str, Any] = DEFAULTS | drop_nulls({**self.defaults, **given})
        config |= {name: config[alias] for name, alias in self.aliases.items() if alias in config}
        _check_quantization(config.get("quantization_config"), params.config.get("quantization_config"))
        self._check_architecture(config)
        heads = config["num_attention_heads"]
        if latent := self.read_latent(config):
            config["head_dim"] = latent.rotary_dim  # as in transformers
        config.setdefault("num_key_value_heads", heads)
        config.setdefault("head_dim", self.defaults.get("head_dim") or config["hidden_size"] // heads)
        _check_sizes(config, params)
        config |= {name: read_number(f"config.json: {name}", config[name]) for name in REAL_FIELDS if name in config}
        values = {**config, **vars(self), **self._read_attention(config, params.config)}
        values |= {"biased": self._list_biased(config), "experts": self.read_experts(config), "values": config}
        values |= {name: _is_enabled(config, getattr(self, name)) for name in ("qk_norm", "interleaves_rope")}
        values |= {"latent": latent, "prediction_layers": self._count_prediction_layers(config, params)}
        if latent:
            values |= {
                "head_dim": latent.head_dim,
                "attention_scale": latent.attention_scale,
                "biased": LATENT_BIASES if values["biased"] else (),
            }
        parsed = _extend_experts(Config(**{item.name: values[item.name] for item in fields(Config)}))
        _check_parts(parsed, params.parts)
        _check_bias_update(parsed, params)
        _check_lora_targets(parsed, params)
        return parsed

    def _read_attention(self, config: Mapping[str, Any], overrides: Mapping[str, Any]) -> dict[str, Any]:
        kinds = split_rope("config.json: ", config) if self.splits_rope else [config] * 2
        if self.splits_rope:
            check_split_scaling(config)
        [rotary_dim] = {read_rotary_dim(each, config["head_dim"], PARTIAL in self.defaults) for each in kinds}
        ropes = {"rope": self.read_rope(kinds[0]), "sliding_rope": self.read_rope(kinds[1]), "rotary_dim": rotary_dim}
        require_integer(f"config.json: {self.attention_scalar}", config.get(self.attention_scalar))
        scale = config[self.attention_scalar] ** -0.5
        delta_net = self.read_delta_net(config, overrides)
        unlimited = (None,) * config["num_hidden_layers"]
        windows = unlimited if delta_net else list_windows(config, overrides, self.read_window(config))
        return {**ropes, "windows": windows, "attention_scale": scale, "delta_net": delta_net}

    def _count_prediction_layers(self, config: Mapping[str, Any], params: Params) -> int:
        count = config.get(PREDICTION_LAYERS, 0) if self.has_prediction_layers else 0
        require_integer(f"config.json: {PREDICTION_LAYERS}", count, 0)
        weight = params.mtp_loss_weight
        if weight:
            require(self.has_prediction_layers, "params.mtp_loss_weight", weight, f"no value for {self.name}")
            require(
                count, f"config.json: {PREDICTION_LAYERS}", count, "at least 1, because params.mtp_loss_weight is set"
            )
            require(not params.uses_lora, "params.mtp_loss_weight", weight, "no value with LoRA")
        return count if select_prediction_weight(params) else 0

    def _check_architecture(self, config: Mapping[str, Any]) -> None:
        require_choice("config.json: per_layer_config", config.get("per_layer_config") or None, [None])
        code = config.get("auto_map")
        model_class = str(code.get("AutoModelForCausalLM")) if isinstance(code, Mapping) else ""
        is_published = self.has_published_code and model_class.lower().endswith(f".{self.architecture.lower()}")
        require_choice("config.json: auto_map", None if is_published else code, [None])
        own = {self.activation_field: self.activation, "architectures": [self._spell_architecture(config)]}
        for name, supported in {**FIXED, **self.fixed, **own}.items():
            require_choice(f"config.json: {name}", config.get(name, supported), [supported])
        for name in SIZES:
            require_integer(f"config.json: {name}", config.get(name))

    def _spell_architecture(self, config: Mapping[str, Any]) -> str:
        """Return the class as config.json spells it. TeleChat3's own code and its ports capitalize it differently."""
        given = config.get("architectures")
        name = str(given[0]) if isinstance(given, list) and given else ""
        return name if self.has_published_code and name.lower() == self.architecture.lower() else self.architecture

    def _list_biased(self, config: Mapping[str, Any]) -> tuple[str, ...]:
        groups = (self.attention_bias, ATTENTION), (self.qkv_bias, ATTENTION[:3]), (self.mlp_bias, MLP)
        return tuple(name for bias, names in groups if _is_enabled(config, bias) for name in names)


def _is_enabled(config: Mapping[str, Any], feature: Bias) -> bool:
    return bool(config.get(feature)) if isinstance(feature, str) else feature


def _extend_experts(config: Config) -> Config:
    """Give the prediction layers experts, as transformers does."""
    count = config.num_hidden_layers
    if not config.experts:
        return config
    layers = (*config.experts.layers, *range(count, count + config.prediction_layers))
    return replace(config, experts=replace(config.experts, layers=layers))


def _check_quantization(quantization: Any, override: Any) -> None:
    """Accept block-scaled FP8 weights, which Muster reads as bfloat16."""
    if quantization is None:
        return
    name = "config.json: quantization_config"
    require(isinstance(quantization, Mapping), name, quantization, "a mapping")
    remedy = "use the unquantized model"
    method = quantization.get("quant_method")
    require(method == "fp8", f"{name}.quant_method", method, f"'fp8'; {remedy}")
    encoding = quantization.get("fmt", "e4m3")
    require(encoding == "e4m3", f"{name}.fmt", encoding, f"'e4m3'; {remedy}")
    block = quantization.get("weight_block_size")
    is_block = isinstance(block, list) and len(block) == 2 and all(type(size) is int and size > 0 for size in block)
    require(is_block, f"{name}.weight_block_size", block, f"two positive integers, such as [128, 128]; {remedy}")
    expected = "no value, because the weights are read as the model's own config.json describes them"
    require(override is None, "params.config.quantization_config", override, expected)


def _check_bias_update(config: Config, params: Params) -> None:
    has_bias = config.experts and config.experts.layers and config.experts.routing
    rate = params.bias_update_rate
    require(
        has_bias or not rate, "params.bias_update_rate", rate, "no value, because no router of this model has a bias"
    )


def _check_sizes(config: Mapping[str, Any], params: Params) -> None:
    for name in ("num_key_value_heads", "head_dim"):
        require_integer(f"config.json: {name}", config[name])
    heads = config["num_attention_heads"]
    groups = config["num_key_value_heads"]
    layers = config["num_hidden_layers"]
    require(heads % groups == 0, "config.json: num_key_value_heads", groups, f"a divisor of the {heads} heads")
    require(config["head_dim"] % 2 == 0, "config.json: head_dim", config["head_dim"], "an even number")
    require(params.frozen_layers < layers, "params.frozen_layers", params.frozen_layers, f"fewer than {layers}")


def _check_parts(config: Config, parts: int) -> None:
    """Experts have most of the weights, so their partitions may outnumber the heads. Attention is then replicated."""
    most = config.experts.count if config.experts else config.num_key_value_heads
    what = "experts" if config.experts else "key-value heads"
    require(parts <= most, "params.parts", parts, f"at most {most}, the number of {what}")


def _check_lora_targets(config: Config, params: Params) -> None:
    """Raise ValueError for a target that no trained layer has."""
    if params.lora_targets == PROJECTIONS:  # all-linear selects whichever exist
        return
    present: set[str] = set(FUSED_MLP if config.fuses_gate_up else MLP)
    if config.experts and config.experts.shared_width and not config.experts.routing:
        present.add("shared_expert_gate")
    for index in range(params.frozen_layers, config.num_hidden_layers):
        present.update(describe_layer(config, index)[0])
    choices = [name for name in PROJECTIONS if name in present]
    for name in select_lora_targets(config, params):
        require_choice("params.lora_targets", name, [*choices, "all-linear"])
