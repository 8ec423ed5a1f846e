"""Multi-token prediction (MTP) layers in the format of DeepSeek and GLM, which number them after the decoder's layers.

Each shares the model's embedding and output head. transformers uses the model's own, but vLLM loads the copies that
the files have under the layer's name. An export therefore writes its own tables there, never those of the base.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from workers.weights.pretrained.tying import EMBEDDINGS, HEAD

COUNT = "num_nextn_predict_layers"
COUNT_ALIAS = "num_mtp_layers"
COUNTED_BY_DEFAULT = ("deepseek_v3", "glm4_moe")
"""Model types for which transformers assumes one layer if config.json has no count."""
PROJECTION = "eh_proj.weight"
"""Distinguishes an MTP layer from a decoder layer that the job omits."""


def may_have_layers(config: Mapping[str, Any], names: Collection[str]) -> bool:
    """Return whether a model uses this format. Others, such as ERNIE, have the count too, but other weight names."""
    is_counted = COUNT in config or COUNT_ALIAS in config or config.get("model_type") in COUNTED_BY_DEFAULT
    return is_counted and "num_hidden_layers" in config and not any("mtp" in name for name in names)


def find_layers(names: Collection[str]) -> tuple[str, ...]:
    """Return the name prefix of each MTP layer."""
    return tuple(name.removesuffix(PROJECTION) for name in names if name.endswith(f".{PROJECTION}"))


def select_layers(config: Mapping[str, Any], overrides: Mapping[str, Any], names: Collection[str]) -> list[str]:
    """Return the prefixes of the MTP layers that directly follow the exported decoder, up to an overridden count."""
    available = find_layers(names)
    limit = overrides.get(COUNT, overrides.get(COUNT_ALIAS))
    layers: list[str] = []
    while len(layers) != limit:
        prefix = f"model.layers.{config['num_hidden_layers'] + len(layers)}."
        if prefix not in available:
            break
        layers.append(prefix)
    return layers


def set_count(config: Mapping[str, Any], count: int) -> dict[str, Any]:
    """Return a config.json that declares `count` MTP layers."""
    return {**config, COUNT: count} | ({COUNT_ALIAS: count} if COUNT_ALIAS in config else {})


def map_shared_tables(layers: Sequence[str], names: Collection[str]) -> dict[str, str]:
    """Return the weight among `names` that each layer's embedding and output head repeat."""
    embedding = EMBEDDINGS[0]
    tables = {"embed_tokens.weight": embedding, "shared_head.head.weight": HEAD if HEAD in names else embedding}
    shared = {layer + suffix: source for layer in layers for suffix, source in tables.items()}
    return {name: source for name, source in shared.items() if source in names and name not in names}
