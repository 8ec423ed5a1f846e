"""Compatibility of exports with vLLM: the config.json that it needs, and warnings about what it would not serve.

The rules follow the source of vLLM 0.36.0 and vllm-ascend 0.35.0rc1; docs/decisions/language-models.md names the files.
They apply at export, so they also cover the jobs of earlier releases.
"""

from collections.abc import Collection, Iterable, Iterator

from workers.common.messages.reason import Json, Reason
from workers.recipes.finetune.models import llama, read_config, telechat3
from workers.recipes.finetune.models.config import Config
from workers.recipes.finetune.models.deepseek_v3 import list_implied_fields
from workers.recipes.finetune.models.rope_config import CONTEXT
from workers.recipes.finetune.options import drop_nulls
from workers.recipes.finetune.settings import Params
from workers.weights.huggingface.lora import find_modules
from workers.weights.huggingface.metadata import ModelMetadata

STACKED_ADAPTER_TYPES = ("qwen3_5_moe",)
"""The model types for which vLLM expects peft's stacked adapters of experts."""


def adapt_config(given: Json) -> Json:
    """Return a config.json of the same model that both transformers and vLLM load."""
    config = _parse_config(given)
    if config is None:
        return given
    if given["model_type"] == telechat3.FAMILY.model_type:
        return _describe_as_llama(given, config)
    return given | list_implied_fields(config)


def check_model(given: Json) -> list[Reason]:
    """Return a warning if vLLM's class for the model ignores options of its config.json."""
    config = _parse_config(given)
    names = ", ".join(_list_ignored_options(config)) if config else ""
    return [Reason.of("export_config_not_served", names=names)] if names else []


def check_adapter(metadata: ModelMetadata, names: Iterable[str]) -> list[Reason]:
    """Return a warning if vLLM or vllm-ascend would ignore or refuse a part of the adapter among these weights."""
    config = _parse_config(metadata.config)
    reasons = [*_explain_adapter(metadata, config, find_modules(names))] if config else []
    return [Reason.of("export_adapter_not_served", reasons=reasons)] if reasons else []


def _parse_config(given: Json) -> Config | None:
    try:
        return read_config(given, Params())[1]
    except ValueError:  # a program may export any model, but the rules are known only for the recipe's
        return None


def _describe_as_llama(given: Json, config: Config) -> Json:
    """Spell out TeleChat3's defaults and its YaRN attention factor, which are all that differs from Llama."""
    rope = dict(config.rope)
    if CONTEXT in rope:
        rope[CONTEXT] = int(rope[CONTEXT])
    if rope["rope_type"] == "yarn":
        rope["truncate"] = True  # the default of transformers and vLLM, but not of vllm-ascend
    scaling = None if rope["rope_type"] == "default" else drop_nulls(rope | {"rope_theta": None})
    fields = {name: value for name, value in given.items() if name != "auto_map"}
    fields |= {name: config.values[name] for name in telechat3.FAMILY.defaults if name in config.values}
    fields |= {"rope_theta": rope["rope_theta"], "rope_parameters": rope, "rope_scaling": scaling}
    return fields | {"model_type": llama.FAMILY.model_type, "architectures": [llama.FAMILY.architecture]}


def _list_ignored_options(config: Config) -> Iterator[str]:
    experts = config.experts
    if not (experts and experts.routing):
        return
    count = config.num_hidden_layers
    if experts.layers != tuple(range(count - len(experts.layers), count)):
        yield "mlp_layer_types"
    if config.tie_word_embeddings:
        yield "tie_word_embeddings"
    if not config.latent:
        return
    if config.biased:
        yield "attention_bias"
    if not config.interleaves_rope:
        yield "rope_interleave"
    if config.rope["rope_type"] not in ("default", "yarn"):
        yield "rope_type"


def _explain_adapter(metadata: ModelMetadata, config: Config, modules: Collection[str]) -> Iterator[Reason]:
    model_type = metadata.config["model_type"]
    if model_type == telechat3.FAMILY.model_type:
        yield Reason.of("vllm_no_telechat")
    if config.latent and (ignored := _select_targets(modules, ".self_attn.")):
        yield Reason.of("vllm_latent_adapter", names=", ".join(ignored))
    if refused := _list_refused_targets(config, modules):
        yield Reason.of("vllm_refused_targets", names=", ".join(refused))
    if routed := _select_targets(modules, ".experts."):
        has_both_stacks = "down_proj" in routed and len(routed) > 1
        if not has_both_stacks:
            yield Reason.of("vllm_partial_experts")
        elif model_type not in STACKED_ADAPTER_TYPES:
            yield Reason.of("vllm_stacked_experts")
    if metadata.modules_to_save:
        yield Reason.of("vllm_saved_modules")


def _list_refused_targets(config: Config, modules: Collection[str]) -> list[str]:
    """Return the targets of dense MLPs that vLLM's class knows under another name."""
    expects_fused = config.values["model_type"] == "qwen3_moe" and not config.values.get("mlp_only_layers")
    names = ("gate_proj", "up_proj") if expects_fused else ("gate_up_proj",)
    return [name for name in names if any(module.endswith(f".mlp.{name}") for module in modules)]


def _select_targets(modules: Collection[str], parent: str) -> list[str]:
    return sorted({module.rpartition(".")[2] for module in modules if parent in module})
