"""The Hugging Face model families whose `config.json` the planner can read, and their architectural differences.

The families of the fine-tuning recipe are included. Parameter counts are tested against transformers.
After adding a family, regenerate the reference counts with tests/unit/service/planning/parameter_counts.py.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from workers.recipes.finetune import models
from workers.recipes.finetune.models.config import PREDICTION_LAYERS
from workers.recipes.finetune.models.family import Bias, Family

SIZES: Final = "num_hidden_layers", "hidden_size", "num_attention_heads", "vocab_size", "max_position_embeddings"
INNER = "intermediate_size"
KV_HEADS = "num_key_value_heads"
HEAD_DIM = "head_dim"
TIED = "tie_word_embeddings"
READERS: Final = "read_experts", "read_delta_net", "read_latent"


@dataclass(frozen=True, slots=True)
class FamilyDefaults:
    """The architecture and config defaults of one `model_type`."""

    sizes: tuple[int | None, ...]
    """Defaults of the fields in SIZES."""
    options: Mapping[str, int | bool | None]
    """Defaults of the other fields that the family reads. None: derived from the sizes."""
    aliases: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """The names that a field has in this family's configs, in order of precedence."""
    gated: bool = True
    """True: gated MLP and RMSNorm. False: two-layer MLP and LayerNorm."""
    attention_bias: Bias = False
    qkv_bias: Bias = False
    """Like `attention_bias`, but excludes the output projection."""
    mlp_bias: Bias = False
    norms_per_layer: int = 2
    qk_norm: Bias = False
    output_gate: bool = False
    embedding_norm: bool = False
    learned_positions: bool = False
    recipe: Family | None = None
    """The recipe's family, if it has experts or another attention, whose sizes it then reads."""

    @property
    def has_experts(self) -> bool:
        """Whether it is a mixture of experts."""
        return self.recipe is not None and self.recipe.read_experts is not Family.read_experts

    @property
    def defaults(self) -> dict[str, int | bool | None]:
        """Every field that the family reads, with its default."""
        return {**dict(zip(SIZES, self.sizes, strict=True)), **self.options}


@dataclass(frozen=True, slots=True)
class VisionLanguage:
    """A model that holds its language model in `text_config`."""

    text_type: str
    """The `model_type` of the language model, if `text_config` omits it."""
    tied: bool = False
    """Default of the top-level `tie_word_embeddings`."""
    inherits_tying: bool = False
    """Whether `text_config` can also turn tying on."""


def convert_family(family: Family) -> FamilyDefaults:
    """Return the architecture of a family of the fine-tuning recipe."""
    flags = family.attention_bias, family.qkv_bias, family.mlp_bias, family.qk_norm
    options: dict[str, int | bool | None] = {INNER: None, KV_HEADS: None, HEAD_DIM: None, TIED: False}
    options |= {flag: False for flag in flags if isinstance(flag, str)}
    options |= {name: value for name, value in {**family.sizes, **family.defaults}.items() if name in options}
    has_readers = any(getattr(family, name) is not getattr(Family, name) for name in READERS)
    if has_readers:
        options |= {name: value for name, value in family.defaults.items() if _is_size(name, value)}
    if family.has_prediction_layers:
        options[PREDICTION_LAYERS] = 0
    return FamilyDefaults(
        tuple(map(family.sizes.get, SIZES)),
        options,
        {name: (alias, name) for name, alias in family.aliases.items()},
        attention_bias=family.attention_bias,
        qkv_bias=family.qkv_bias,
        mlp_bias=family.mlp_bias,
        norms_per_layer=4 if family.post_norms else 2,
        qk_norm=family.qk_norm,
        output_gate=family.gates_attention,
        recipe=family if has_readers else None,
    )


def _is_size(name: str, default: object) -> bool:
    """Return whether a field is a size or an optional list of layers. The estimates ignore sliding windows."""
    return name != "sliding_window" and (default is None or type(default) is int)


ATTENTION_BIAS = "attention_bias"
TRAINABLE: Final = {name: convert_family(family) for name, family in models.FAMILIES.items()}
GPT_ALIASES = {
    "num_hidden_layers": ("num_hidden_layers", "n_layer"),
    "num_attention_heads": ("num_attention_heads", "n_head"),
}

FAMILIES: Final[Mapping[str, FamilyDefaults]] = {
    **TRAINABLE,
    "bloom": FamilyDefaults(
        (2, 64, 8, 250880, None),
        {TIED: True},
        GPT_ALIASES
        | {
            "hidden_size": ("n_embed", "hidden_size"),
            "max_position_embeddings": ("max_position_embeddings", "seq_length"),
        },
        gated=False,
        attention_bias=True,
        mlp_bias=True,
        embedding_norm=True,
    ),
    "ernie4_5": FamilyDefaults(
        (18, 1024, 16, 103424, 131072),
        {INNER: 3072, KV_HEADS: 2, HEAD_DIM: 128, TIED: True, "use_bias": False},
        attention_bias="use_bias",
        mlp_bias="use_bias",
    ),
    "falcon": FamilyDefaults(
        (32, 4544, 71, 65024, 2048),
        {
            INNER: None,
            KV_HEADS: None,
            TIED: True,
            "bias": False,
            "multi_query": True,
            "parallel_attn": True,
            "new_decoder_architecture": False,
            "num_ln_in_parallel_attn": None,
        },
        {"hidden_size": ("n_embed", "hidden_size"), INNER: ("ffn_hidden_size",), KV_HEADS: ("num_kv_heads",)},
        gated=False,
        attention_bias="bias",
        mlp_bias="bias",
    ),
    "gemma": FamilyDefaults(
        (28, 3072, 16, 256000, 8192),
        {INNER: 24576, KV_HEADS: 16, HEAD_DIM: 256, TIED: True, ATTENTION_BIAS: False},
        attention_bias=ATTENTION_BIAS,
    ),
    "gemma2": replace(TRAINABLE["gemma3_text"], sizes=(26, 2304, 8, 256000, 8192), qk_norm=False),
    "glm": replace(TRAINABLE["glm4"], norms_per_layer=2),
    "gpt2": FamilyDefaults(
        (12, 768, 12, 50257, 1024),
        {INNER: None, TIED: True},
        GPT_ALIASES
        | {
            "hidden_size": ("hidden_size", "n_embd"),
            "max_position_embeddings": ("max_position_embeddings", "n_positions"),
            INNER: ("n_inner",),
        },
        gated=False,
        attention_bias=True,
        mlp_bias=True,
        learned_positions=True,
    ),
    "gpt_neox": FamilyDefaults(
        (44, 6144, 64, 50432, 2048),
        {INNER: 24576, TIED: False, ATTENTION_BIAS: True},
        gated=False,
        attention_bias=ATTENTION_BIAS,
        mlp_bias=True,
    ),
    "phi3": FamilyDefaults((32, 3072, 32, 32064, 4096), {INNER: 8192, KV_HEADS: None, HEAD_DIM: None, TIED: False}),
    "qwen2_5_vl_text": FamilyDefaults(
        (80, 8192, 64, 152064, 32768), {INNER: 29568, KV_HEADS: 8, TIED: False}, qkv_bias=True
    ),
    "qwen3_vl_text": replace(TRAINABLE["qwen3"], sizes=(32, 4096, 32, 151936, 128000)),
}
VISION_LANGUAGE: Final[Mapping[str, VisionLanguage]] = {
    "gemma3": VisionLanguage("gemma3_text", tied=True),
    "llava": VisionLanguage("llama", inherits_tying=True),
    "qwen2_5_vl": VisionLanguage("qwen2_5_vl_text", inherits_tying=True),
    "qwen3_5": VisionLanguage("qwen3_5_text"),
    "qwen3_5_moe": VisionLanguage("qwen3_5_moe_text"),
    "qwen3_vl": VisionLanguage("qwen3_vl_text"),
}
MODEL_TYPES: Final = tuple(sorted(name for name in (*FAMILIES, *VISION_LANGUAGE) if not name.endswith("_vl_text")))
"""The accepted top-level `model_type`s. The language models of Qwen-VL have no output head of their own."""
