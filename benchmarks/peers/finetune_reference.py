"""Models of transformers and peft in fp32, with the recipe's initial adapter and optimizer."""

import zlib
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn
from transformers import AutoConfig, AutoModelForCausalLM

Json = dict[str, Any]
SEED = 0


def save_random_model(folder: str | Path, model_type: str, config: Json, shard_size: str) -> None:
    """Save a model in bfloat16. Its norms and biases are random too, so that ignoring one changes the logits."""
    model = AutoModelForCausalLM.from_config(AutoConfig.for_model(model_type, **config))
    for parameter in model.parameters():
        if parameter.ndim == 1:
            parameter.data += torch.rand_like(parameter) - 0.5
    model.bfloat16().save_pretrained(folder, max_shard_size=shard_size)


def load_model(folder: str | Path, rank: int = 0, targets: str | None = None, **options: Any) -> nn.Module:
    """Load a model with no missing or unexpected key. With a rank, add an adapter with Muster's random values."""
    model, problems = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32, output_loading_info=True)
    if any(problems.values()):
        raise RuntimeError(f"{folder} does not match its configuration: {problems}")
    if not rank:
        return model
    from peft import LoraConfig, get_peft_model  # a timed start without LoRA must not pay for it

    adapted = get_peft_model(model, LoraConfig(r=rank, lora_alpha=2 * rank, target_modules=targets, **options))
    for name, parameter in model.named_parameters():
        if ".lora_A." in name:
            rng = np.random.default_rng([SEED, zlib.crc32(name.partition(".lora_A.")[0].encode())])
            bound = parameter.shape[1] ** -0.5
            if not 0.75 * bound < parameter.abs().max() <= bound:
                raise RuntimeError(f"peft initializes {name} from another distribution")
            parameter.data.copy_(torch.from_numpy(rng.uniform(-bound, bound, parameter.shape)))
    return adapted


def create_adamw(model: nn.Module, params: Json) -> Any:
    """Return fused AdamW without weight decay on biases and norms."""
    trained = [item for item in model.parameters() if item.requires_grad]
    groups = [{"params": [item for item in trained if item.ndim > 1], "weight_decay": params["weight_decay"]}]
    groups += [{"params": [item for item in trained if item.ndim == 1], "weight_decay": 0}]
    return torch.optim.AdamW(groups, params["learning_rate"], fused=True)
