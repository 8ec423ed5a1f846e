"""Classes for the families that transformers 5.27.1 lacks. They run in the PyTorch process.

Kimi-K2's config.json names DeepSeek-V3's code. The makers' port of TeleChat3 to transformers
(src/transformers/models/telechat3 in its repository) is Llama, with YaRN whose coefficient is 0.07 instead of 0.1.
"""

import math

from transformers import (
    AutoConfig,
    AutoModelForCausalLM,
    DeepseekV3Config,
    DeepseekV3ForCausalLM,
    LlamaConfig,
    LlamaForCausalLM,
)


class KimiK2Config(DeepseekV3Config):
    model_type = "kimi_k2"


class KimiK2ForCausalLM(DeepseekV3ForCausalLM):
    config_class = KimiK2Config


class TeleChat3Config(LlamaConfig):
    """The defaults are those of the code that is published with the weights."""

    model_type = "telechat3"
    vocab_size: int = 131072
    hidden_size: int = 6144
    intermediate_size: int = 24576
    num_hidden_layers: int = 64
    num_attention_heads: int = 48
    head_dim: int | None = 128

    def convert_rope_params_to_dict(self, **kwargs):
        kwargs = super().convert_rope_params_to_dict(**kwargs)
        rope = self.rope_parameters
        if rope["rope_type"] == "telechat3-yarn":
            gains = [1 + 0.07 * rope.get(name, 1) * math.log(rope["factor"]) for name in ("mscale", "mscale_all_dim")]
            rope.setdefault("attention_factor", gains[0] / gains[1] if "mscale_all_dim" in rope else gains[0])
            rope["rope_type"] = "yarn"
        return kwargs


class TeleChat3ForCausalLM(LlamaForCausalLM):
    config_class = TeleChat3Config


def register() -> None:
    for model in (KimiK2ForCausalLM, TeleChat3ForCausalLM):
        AutoConfig.register(model.config_class.model_type, model.config_class)
        AutoModelForCausalLM.register(model.config_class, model)
