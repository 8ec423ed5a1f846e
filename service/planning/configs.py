"""Parsing of a Hugging Face `config.json` into the transformer dimensions that `muster plan` needs.

Only the tested families of families.py are accepted, unless the caller allows an approximation.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from service.planning.families import (
    FAMILIES,
    HEAD_DIM,
    INNER,
    KV_HEADS,
    MODEL_TYPES,
    TIED,
    VISION_LANGUAGE,
    FamilyDefaults,
)
from service.planning.transformer import Transformer
from workers.common.jobfolder.names import did_you_mean
from workers.recipes.finetune.models.config import PREDICTION_LAYERS
from workers.recipes.finetune.models.family import Bias, Family
from workers.recipes.finetune.options import drop_nulls, require_integer

Config = Mapping[str, Any]
Aliases = Mapping[str, tuple[str, ...]]
POSITIONS: Final = "max_position_embeddings"
COMMON_ALIASES: Final[Aliases] = {
    names[0]: names
    for names in (
        ("num_hidden_layers", "n_layer", "num_layers", "n_layers"),
        ("hidden_size", "n_embd", "n_embed", "d_model", "dim"),
        ("num_attention_heads", "n_head", "n_heads"),
        ("vocab_size", "padded_vocab_size"),
        (INNER, "n_inner", "ffn_dim", "ffn_hidden_size", "hidden_dim"),
        (KV_HEADS, "num_kv_heads", "multi_query_group_num"),
        (HEAD_DIM, "kv_channels"),
        (POSITIONS, "n_positions", "n_ctx", "seq_length", "max_seq_len"),
        *(
            (name,)
            for name in (TIED, "rms_norm_eps", "rmsnorm", "hidden_act", "multi_query", "new_decoder_architecture")
        ),
    )
}
"""The fields that an approximation reads, with the names they commonly have."""
UNTESTED_OPTIONS: Final = "add_cross_attention", "per_layer_config"
LAYER_TYPES: Final = "full_attention", "sliding_attention"
HYBRID_LAYER_TYPES: Final = "full_attention", "linear_attention"
LANGUAGE_HEADS: Final = "ForCausalLM", "LMHeadModel", "ForConditionalGeneration"


@dataclass(frozen=True, slots=True)
class ParsedModel:
    """A model, and the limits of its parameter count."""

    model: Transformer
    untested: str
    """Why the count is an approximation; empty if it is exact."""
    is_multimodal: bool
    """If so, only the language model is counted."""
    omitted_predictors: int
    """The config's layers for multi-token prediction, unless an override selects them. transformers omits them too."""
    quantization: str
    """The method with which the stored weights are quantized, if any."""


def parse_config(
    config: Config, overrides: Config | None = None, length: int = 0, *, approximate: bool = False
) -> ParsedModel:
    """Return the model that a config describes. ValueError if it is invalid, or untested without `approximate`.

    `overrides` replace fields of the language model. `length` is the sequence length (0: the model's maximum).
    """
    overrides = dict(overrides or {})
    config = {**config, "model_type": overrides.pop("model_type", config.get("model_type"))}
    text = _extract_language_model(config)
    family = FAMILIES.get(str(text.get("model_type")))
    fields = _read_fields(text, overrides, family)
    if family is None or not family.has_experts:
        _reject_unsupported(config["model_type"], {**config, **text})
    untested = _find_untested(config, text, fields)
    if untested and not approximate:
        raise ValueError(
            f"{untested}. Pass --approximate to plan it as a dense GPT or Llama model. "
            f"Tested model types: {', '.join(MODEL_TYPES)}"
        )
    omitted = 0
    if PREDICTION_LAYERS in fields and not any(name in overrides for name in _list_names(family, PREDICTION_LAYERS)):
        omitted = fields[PREDICTION_LAYERS] or 0
        fields[PREDICTION_LAYERS] = 0
    model = _build_approximate(fields, length) if family is None else _build_exact(fields, text, length, family)
    is_multimodal = str(config["model_type"]) in VISION_LANGUAGE or bool({"text_config", "vision_config"} & set(config))
    quantization = config.get("quantization_config") or {}
    method = quantization.get("quant_method", "") if isinstance(quantization, Mapping) else quantization
    return ParsedModel(model, untested, is_multimodal, omitted, str(method))


def _list_names(family: FamilyDefaults | None, name: str) -> tuple[str, ...]:
    """Return the names that a field has in a family's configs."""
    return family.aliases.get(name, (name,)) if family else COMMON_ALIASES[name]


def _extract_language_model(config: Config) -> Config:
    """Return the language model's fields. The output head, and so its tying, belongs to the top-level model."""
    wrapper = VISION_LANGUAGE.get(str(config["model_type"]))
    text = config.get("text_config")
    if text is not None and not isinstance(text, Mapping):
        raise ValueError(f"text_config is {text!r}; it must be a JSON object")
    if wrapper is None:
        if text is None or config["model_type"] in MODEL_TYPES:
            return config
        return {**text, TIED: config[TIED]} if TIED in config else text
    if text is None:  # Qwen2.5-VL was released with the language model's fields at the top level.
        text = {**config, "model_type": wrapper.text_type} if config["model_type"] == "qwen2_5_vl" else {}
    text = {"model_type": wrapper.text_type, **text}
    family = FAMILIES.get(str(text["model_type"]))
    inherited = wrapper.inherits_tying and text.get(TIED, family is not None and family.options[TIED])
    return {**text, TIED: config.get(TIED, wrapper.tied) or inherited}


def _read_fields(text: Config, overrides: Config, family: FamilyDefaults | None) -> dict[str, Any]:
    """Return the fields that the family reads, under their standard names, with defaults and overrides applied."""
    aliases = {name: _list_names(family, name) for name in (family.defaults if family else COMMON_ALIASES)}
    standard = {alias: name for name, names in aliases.items() for alias in (name, *names)}
    _check_overrides(overrides, standard, text)
    fields: dict[str, Any] = {} if family is None else family.defaults
    for name, names in aliases.items():
        if values := [text[alias] for alias in names if alias in text]:
            fields[name] = next((value for value in values if value is not None), None)
    if "full_attention_interval" in overrides:  # the config's list would take precedence
        fields["layer_types"] = None
    return fields | {standard[name]: value for name, value in overrides.items()}


def _check_overrides(overrides: Config, known: Collection[str], text: Config) -> None:
    for name in overrides:
        if name not in known:
            present = ", ".join(sorted(set(known).intersection(text))) or "only defaults"
            raise ValueError(
                f"--set {name}: the planner does not use this field for this model; "
                f"{did_you_mean(name, known)}the config has {present}"
            )


def _reject_unsupported(model_type: object, config: Config) -> None:
    """Raise ValueError for architectures that a dense decoder does not even approximate."""
    subject = f"the {model_type} config" if model_type else "the config"
    for name, value in config.items():
        if isinstance(value, Mapping):
            _reject_unsupported(model_type, value)
        elif value and "expert" in name:
            known = ", ".join(key for key, family in FAMILIES.items() if family.has_experts)
            raise ValueError(f"{subject} has {name}={value}; the supported mixture-of-experts models are {known}")
        elif value and name == "is_encoder_decoder":
            raise ValueError(f"{subject} has {name}={value}; the planner supports only decoder-only models")


def _find_untested(config: Config, text: Config, fields: Config) -> str:
    """Return what makes the parameter count untested, or an empty string."""
    if config["model_type"] is None:
        return "the config has no model_type (set one with --set model_type=NAME)"
    untested = [f"model_type {config['model_type']!r}"] if config["model_type"] not in MODEL_TYPES else []
    if str(text.get("model_type")) not in FAMILIES:
        untested.append(f"text_config.model_type {text.get('model_type')!r}")
    untested += [f"a model with {name}" for name in UNTESTED_OPTIONS if text.get(name)]
    known = HYBRID_LAYER_TYPES if "layer_types" in fields else LAYER_TYPES
    untested += [f"layer_types {kind!r}" for kind in _get_names({**text, **fields}, "layer_types") if kind not in known]
    untested += [
        f"architectures {name!r}" for name in _get_names(config, "architectures") if not name.endswith(LANGUAGE_HEADS)
    ]
    return f"the parameter count of {untested[0]} is not tested" if untested else ""


def _build_shape(fields: Config, length: int, *, gated: bool) -> Transformer:
    """Return the model with its matrices; biases and norms are those of GPT-2 or Llama."""
    layers = _get_size(fields, "num_hidden_layers")
    hidden = _get_size(fields, "hidden_size")
    heads = _get_size(fields, "num_attention_heads")
    vocabulary = _get_size(fields, "vocab_size")
    inner = _get_optional_size(fields, INNER)
    kv_heads = _get_optional_size(fields, KV_HEADS)
    head_dim = _get_optional_size(fields, HEAD_DIM)
    if not head_dim and hidden % heads:
        raise ValueError(f"hidden_size {hidden} is not divisible by num_attention_heads {heads}")
    if fields.get("multi_query") is not None and not _get_flag(fields, "new_decoder_architecture"):
        kv_heads = 1 if _get_flag(fields, "multi_query") else heads  # The original Falcon ignores num_kv_heads.
    length = length or _get_size(fields, POSITIONS, "--length 2048")
    return Transformer(
        layers, hidden, heads, vocabulary, length, inner, kv_heads, head_dim, gated, _get_flag(fields, TIED)
    )


def _build_approximate(fields: Config, length: int) -> Transformer:
    gated = "rms_norm_eps" in fields or bool(fields.get("rmsnorm")) or fields.get("hidden_act") in ("silu", "swish")
    return _build_shape({TIED: True, **fields}, length, gated=gated)


def _build_exact(fields: Config, text: Config, length: int, family: FamilyDefaults) -> Transformer:
    if family.options.get(INNER) is not None:
        _get_size(fields, INNER)  # Null means four times the hidden size only where it is the default.
    if family.recipe:
        model = _build_from_recipe(drop_nulls({**family.recipe.defaults, **text, **fields}), length, family.recipe)
    else:
        model = _build_shape(fields, length, gated=family.gated)
    model = replace(model, output_gate=family.output_gate)
    linear_layers = len(model.linear.layers)
    norm = model.hidden * (1 if family.gated else 2)
    norms = model.layers * _count_norms(fields, family) * norm
    if _has_bias(fields, family.qk_norm):
        norms += (model.layers - linear_layers) * 2 * model.head
    if model.latent:
        norms += model.layers * ((model.latent.query_rank or 0) + model.latent.key_value_rank)
    outer_norms = 2 if family.embedding_norm else 1
    positions = _get_size(fields, POSITIONS) if family.learned_positions else 0
    return replace(
        model,
        vectors=norms + _count_biases(fields, family, model) + linear_layers * model.linear_vectors,
        outer_parameters=outer_norms * norm + positions * model.hidden,
    )


def _build_from_recipe(fields: Config, length: int, recipe: Family) -> Transformer:
    """Return the model with the experts, the attention and the predictors that the recipe would build."""
    rounded_head = _get_size(fields, "hidden_size") // _get_size(fields, "num_attention_heads")
    model = _build_shape({HEAD_DIM: rounded_head, **fields}, length, gated=True)
    predictors = fields.get(PREDICTION_LAYERS, 0) if recipe.has_prediction_layers else 0
    require_integer(PREDICTION_LAYERS, predictors, 0)
    fields = {**fields, "num_hidden_layers": model.layers}
    experts = None if fields.get("num_experts") == 0 else recipe.read_experts(fields)  # Qwen3-MoE is then dense
    if experts and (layers := (*experts.layers, *range(model.layers, model.layers + predictors))):
        model = replace(model, experts=replace(experts, layers=layers))
    if linear := recipe.read_delta_net(fields, {}):
        model = replace(model, linear=linear)
    if latent := recipe.read_latent(fields):
        model = replace(model, latent=latent, head=latent.head_dim)
    return replace(model, layers=model.layers + predictors, predictors=predictors)


def _count_norms(fields: Config, family: FamilyDefaults) -> int:
    """Return the number of norms in a layer. Falcon's parallel attention and MLP can share one."""
    if not _get_flag(fields, "parallel_attn"):
        return family.norms_per_layer
    if fields["num_ln_in_parallel_attn"] is None:
        return 2 if _get_flag(fields, "new_decoder_architecture") else 1
    return 2 if _get_size(fields, "num_ln_in_parallel_attn") == 2 else 1


def _count_biases(fields: Config, family: FamilyDefaults, model: Transformer) -> int:
    """Return the number of bias parameters in the projections of all layers."""
    full = model.layers - len(model.linear.layers)
    queries = 2 * model.heads if model.output_gate else model.heads
    projected = model.compressed if model.latent else model.head * (queries + 2 * model.groups)
    sizes: list[tuple[Bias, int]] = [
        (family.qkv_bias or family.attention_bias, full * projected),
        (family.attention_bias, full * model.hidden),
        (family.mlp_bias, model.layers * ((2 if model.gated else 1) * model.inner + model.hidden)),
    ]
    return sum(size for bias, size in sizes if _has_bias(fields, bias))


def _has_bias(fields: Config, bias: Bias) -> bool:
    """Resolve a family's bias setting, which is a constant or the name of a config field."""
    return _get_flag(fields, bias) if isinstance(bias, str) else bias


def _get_size(fields: Config, name: str, remedy: str = "") -> int:
    value = fields.get(name)
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    if isinstance(value, bool) or not isinstance(value, int) or value < 1:
        shown = "missing" if value is None else repr(value)
        raise ValueError(f"{name} is {shown}; it must be a positive integer: {remedy or f'--set {name}=NUMBER'}")
    return value


def _get_optional_size(fields: Config, name: str) -> int:
    """Return a size, or 0 if the config leaves it to be derived from the others."""
    return 0 if fields.get(name) is None else _get_size(fields, name)


def _get_flag(fields: Config, name: str) -> bool:
    value = fields.get(name)
    if value not in (True, False, None):
        raise ValueError(f"{name} is {value!r}; it must be true or false, without quotes")
    return bool(value)


def _get_names(config: Config, name: str) -> list[str]:
    value = config.get(name) or []
    return [str(item) for item in value] if isinstance(value, list) else [str(value)]
