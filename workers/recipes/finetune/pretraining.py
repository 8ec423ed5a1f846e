"""The objective `pretrain`: next-token prediction on a mixture of token datasets, from random or pretrained weights."""

import inspect
import math
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from .components import create_loss
from .models import FAMILIES, merge_config, read_config
from .models.config import PREDICTION_LAYERS, Config
from .models.deepseek_v3 import list_implied_fields
from .models.family import Family
from .objectives.objective import Model
from .options import require, require_integer
from .settings import Params, label_validation

if TYPE_CHECKING:
    from muster import Context

VOCABULARY_MULTIPLE = 128
"""A default `vocab_size` is rounded up to this, as in Megatron-LM, which suits an accelerator's matrix units."""
ROUTER_LOSS_WEIGHT = 0.01
"""The default `router_aux_loss_coef` of a model from scratch: the initial value that Megatron-LM recommends."""


def read_vocab_size(given: Mapping[str, Any], params: Params) -> int | None:
    """Return the `vocab_size` of a config.json and its overrides. From scratch, the tokenizer may decide it."""
    size = merge_config(given, params).get("vocab_size")
    if size is not None or params.is_pretrained:
        require_integer("config.json: vocab_size", size)
    return size


def pad_vocab_size(vocabulary: Any) -> int:
    """Return the default `vocab_size` for the result of `ctx.match_tokenizer`."""
    expected = "a number, because neither params.tokenizer nor a source has a tokenizer"
    require(vocabulary.size, "config.json: vocab_size", None, expected)
    return VOCABULARY_MULTIPLE * math.ceil(int(vocabulary.size) / VOCABULARY_MULTIPLE)


def require_tokenizer(params: Params, tokenizer: Any, vocabulary: Any) -> None:
    """Raise ValueError if an option needs a tokenizer that is not there. Training itself needs none."""
    if params.tokenizer:
        is_used = vocabulary.folder == tokenizer.folder
        require(is_used, "params.tokenizer", params.tokenizer, "a hub id or folder that has tokenizer.json")
    expected = "a tokenizer, because params.eval_prompts is set and no source has one"
    require(vocabulary.folder or not params.eval_prompts, "params.tokenizer", params.tokenizer, expected)


def describe_new_model(
    given: Mapping[str, Any], params: Params, vocabulary: Any
) -> tuple[Family, Config, dict[str, Any]]:
    """Return the family and configuration of a model from scratch, and the config.json that it exports.

    `given` is the config.json of `params.model`, or empty. Raises ValueError for anything unsupported.
    """
    values = merge_config(given, params)
    values["vocab_size"] = values.get("vocab_size") or pad_vocab_size(vocabulary)
    values |= _select_special_tokens(values, params, vocabulary)
    has_experts = "num_experts" in FAMILIES[values["model_type"]].defaults
    if has_experts and values.get("router_aux_loss_coef") is None:
        values["router_aux_loss_coef"] = ROUTER_LOSS_WEIGHT
    context = values.get("max_position_embeddings") or params.length
    require_integer("config.json: max_position_embeddings", context)
    values["max_position_embeddings"] = max(context, params.length)
    # The overrides are applied again, so that those which contradict `layer_types` are refused.
    overrides = {name: values[name] for name in params.config if name in values} if given else {}
    family, config = read_config(values, replace(params, config=overrides))
    _check_loadable(family, config)
    return family, config, values | _list_derived_fields(values, family, config) | list_implied_fields(config)


def _check_loadable(family: Family, config: Config) -> None:
    """Refuse a model that the job could train, but whose export transformers would not load."""
    padding = config.pad_token_id
    is_token = padding is None or (type(padding) is int and 0 <= padding < config.vocab_size)
    require(is_token, "config.json: pad_token_id", padding, f"no value, or a token below {config.vocab_size}")
    heads = config.num_attention_heads
    is_divided = config.hidden_size % heads == 0 or not family.divides_hidden_size
    require(is_divided, "config.json: hidden_size", config.hidden_size, f"a multiple of the {heads} heads")


def _select_special_tokens(values: Mapping[str, Any], params: Params, vocabulary: Any) -> dict[str, Any]:
    """Return the ids that the data determines. Those of a model's config.json do not apply to another tokenizer."""
    ends = list(vocabulary.end_tokens)
    tokens: dict[str, Any] = {"eos_token_id": ends[0] if len(ends) == 1 else ends} if ends else {}
    if params.model and not params.tokenizer:
        return tokens
    if vocabulary.folder:
        tokens["bos_token_id"] = vocabulary.bos_token
    return tokens | {"pad_token_id": (params.config if params.model else values).get("pad_token_id")}


def _list_derived_fields(values: Mapping[str, Any], family: Family, config: Config) -> dict[str, Any]:
    """Return the fields that transformers would otherwise derive differently, or refuse."""
    fields = {name: config.values[name] for name in ("num_key_value_heads", "head_dim", "tie_word_embeddings")}
    if family.has_prediction_layers:
        fields[PREDICTION_LAYERS] = config.prediction_layers
    if kinds := values.get("layer_types"):
        count = config.num_hidden_layers
        fields["layer_types"] = kinds[:count] if len(kinds) >= count else None
    return fields


def open_sources(ctx: "Context", params: Params, vocab_size: int | None) -> dict[str, Any]:
    """Return the result of `ctx.token_dataset` for each source and each validation set."""
    options: dict[str, Any] = {
        "length": params.length,
        "mask_documents": params.mask_documents,
        "vocab_size": vocab_size,
    }
    load: Callable[..., Any] = partial(ctx.token_dataset, end_token=params.end_token, **options)
    sources = {name: load(files, validation=params.held_out_samples) for name, files in params.sources.items()}
    for name, files in params.validation_sets.items():
        whole = load(files)
        is_sampled = 0 < params.validation_samples < len(whole.train)
        sources[label_validation(name)] = load(files, validation=params.validation_samples) if is_sampled else whole
    return sources


def select_strictness(ctx: "Context", params: Params) -> dict[str, bool]:
    """Return the argument of `ctx.match_tokenizer` that refuses a wrong end token. A host of 0.4.0 lacks it."""
    is_known = "strict" in inspect.signature(ctx.match_tokenizer).parameters
    return {"strict": params.check_tokens} if is_known else {}


def mix_sources(ctx: "Context", params: Params, sources: Mapping[str, Any]) -> Any:
    """Return the result of `ctx.mixture` for that of `open_sources`."""
    opened = {name: sources[label_validation(name)] for name in params.validation_sets}
    sets = {name: each.validation or each.train for name, each in opened.items()}
    options = {"validation": sets} if sets else {}  # nodes of 0.4.0 refuse it
    return ctx.mixture({name: sources[name] for name in params.sources}, params.weights, params.phases, **options)


def create_training(ctx: "Context", params: Params, sources: Mapping[str, Any], model: Model) -> dict[str, Any]:
    """Return the arguments of `ctx.Program` that minimize the mean cross-entropy of all tokens."""
    data = mix_sources(ctx, params, sources)
    return {
        "dataset": data.train,
        "loss": create_loss(ctx, params, model.head, [params.length]),
        "network": model.create_network([params.length]),
        "evaluate": ctx.Evaluation(data.validation) if data.validation else None,
    }
