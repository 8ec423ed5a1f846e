"""Regenerate parameter_counts.jsonl, the planner's reference parameter counts.

Run `python -m tests.unit.service.planning.parameter_counts` in a separate environment with torch==2.13.0 and
transformers==5.27.1. Models are built on the meta device; nothing is downloaded.

Every family gets every general option, including those that the planner believes it ignores.
"""

import copy
import itertools
import json
import sys
from pathlib import Path

from service.planning.families import MODEL_TYPES, VISION_LANGUAGE
from workers.recipes.finetune.models import FAMILIES

FIXTURE = Path(__file__).with_suffix(".jsonl")
TIED = "tie_word_embeddings"
ODD = {"num_hidden_layers": 3, "hidden_size": 210, "num_attention_heads": 15, "vocab_size": 1009, "pad_token_id": 0}
OPTIONS = [
    {},
    {"intermediate_size": 331, "num_key_value_heads": 5, "max_position_embeddings": 77},
    {"num_key_value_heads": None},
    {"head_dim": 22},
    {"head_dim": None},
    {"n_inner": 97, "ffn_hidden_size": 101, "n_positions": 53, "n_embed": 150, "n_embd": 90, "n_layer": 5},
    {TIED: True, "attention_bias": False, "mlp_bias": True, "hidden_act": "gelu"},
    {TIED: False, "attention_bias": True, "num_key_value_heads": 3, "hidden_act": "silu"},
    {"bias": True, "use_bias": True},
]
FALCON_OPTIONS = {
    "multi_query": (True, False),
    "new_decoder_architecture": (True, False),
    "parallel_attn": (True, False),
    "num_ln_in_parallel_attn": (None, 1, 2),
}
EXPERT_OPTIONS = [
    {"num_experts": 7, "num_experts_per_tok": 3, "moe_intermediate_size": 19, "shared_expert_intermediate_size": 23},
    {"num_local_experts": 11},
    {"num_local_experts": 11, "num_experts": 13},
    {"num_hidden_layers": 7, "decoder_sparse_step": 2, "mlp_only_layers": [0, 3, 3, 9]},
]
LINEAR_OPTIONS = [
    {"layer_types": ["full_attention", "linear_attention", "full_attention"], "attention_bias": True, "head_dim": 24},
    {"num_hidden_layers": 7, "full_attention_interval": 3, "linear_conv_kernel_dim": 3, "num_key_value_heads": 5},
    {"linear_num_key_heads": 3, "linear_num_value_heads": 9, "linear_key_head_dim": 10, "linear_value_head_dim": 14},
]
SIGMOID_FAMILIES = ("deepseek_v3", "kimi_k2", "glm4_moe", "glm4_moe_lite")
SIGMOID_OPTIONS = [
    {"num_hidden_layers": 6, "n_routed_experts": 24, "moe_intermediate_size": 19, "n_shared_experts": 3},
    {"num_hidden_layers": 6, "num_local_experts": 16, "num_nextn_predict_layers": 2, "use_qk_norm": True},
    {"mlp_layer_types": ["sparse", "dense", "dense"], "first_k_dense_replace": 0},
    {"q_lora_rank": 37, "kv_lora_rank": 41, "qk_rope_head_dim": 6, "qk_nope_head_dim": 10, "v_head_dim": 26},
    {"q_lora_rank": None, "attention_bias": True},
    {"attention_bias": True},
]
LATENT_FAMILIES = ("deepseek_v3", "kimi_k2", "glm4_moe_lite")
HEAD_FIELDS = ("num_key_value_heads", "head_dim")
"""Latent attention determines them, and the planner refuses other values."""
STAND_INS = {
    "kimi_k2": {"model_type": "deepseek_v3"},
    "telechat3": {"model_type": "llama", "head_dim": 128, **FAMILIES["telechat3"].sizes},
}
"""transformers lacks these families. Each has the weights of another, whose defaults are replaced."""
VISION = {"vision_config": {"depth": 1, "num_hidden_layers": 1}}


def generate_configs():
    for name in MODEL_TYPES:
        base = {"model_type": name}
        options = OPTIONS + EXPERT_OPTIONS * ("moe" in name and "qwen" in name) + LINEAR_OPTIONS * ("qwen3_5" in name)
        options += SIGMOID_OPTIONS * (name in SIGMOID_FAMILIES)
        if name in LATENT_FAMILIES:
            options = [{key: value for key, value in each.items() if key not in HEAD_FIELDS} for each in options]
        yield base
        if name in VISION_LANGUAGE:
            yield from (base | VISION | {"text_config": ODD | option} for option in options)
            for outer, inner in itertools.product((True, False), ({}, {TIED: True}, {TIED: False})):
                yield base | VISION | {TIED: outer, "text_config": ODD | inner}
            yield base | VISION | ODD | {TIED: True}
        else:
            yield from (base | ODD | option for option in options)
    yield {"model_type": "qwen3_moe", "num_experts": 0} | ODD
    for values in itertools.product(*FALCON_OPTIONS.values()):
        yield {"model_type": "falcon", "num_kv_heads": 5} | ODD | dict(zip(FALCON_OPTIONS, values, strict=True))
    for name in ("gemma2", "mistral", "qwen2"):
        yield {"model_type": "llava", "text_config": {"model_type": name} | ODD} | VISION
    for name, width in (("gpt2", "n_embd"), ("bloom", "n_embed")):
        yield {"model_type": name, "n_layer": 5, "n_head": 7, width: 91}


def count_parameters(fields):
    """Return the parameter count of the language model and its output head, and the maximum sequence length."""
    import torch
    from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForImageTextToText

    given = {name: value for name, value in fields.items() if name != "model_type"}
    config = AutoConfig.for_model(**copy.deepcopy(STAND_INS.get(fields["model_type"], fields) | given))
    with torch.device("meta"):
        if fields["model_type"] in VISION_LANGUAGE:
            whole = AutoModelForImageTextToText.from_config(config)
            model = torch.nn.ModuleList([whole.model.language_model, whole.lm_head])
        else:
            model = AutoModelForCausalLM.from_config(config)
    length = getattr(config.get_text_config(), "max_position_embeddings", None)
    return {"parameters": sum(item.numel() for item in model.parameters()), "length": length}


def main():
    from huggingface_hub.errors import StrictDataclassError

    lines = []
    for config in generate_configs():
        try:
            lines.append(json.dumps({"config": config} | count_parameters(config)) + "\n")
        except (StrictDataclassError, AttributeError, TypeError, ValueError) as error:
            sys.stderr.write(f"transformers rejects {config}: {error!r}\n")
    FIXTURE.write_text("".join(lines))


if __name__ == "__main__":
    main()
