"""Generates the Qwen3-MoE and Qwen3.5 fixtures: run `.venv-torch/bin/python -m tests.numerics.finetune.generate_qwen`.

The files are like those of generate.py. Each document is one micro-batch of the load-balancing loss. qwen3_5_moe is
stored as the published models are: with a vision encoder and stacked experts.
"""

import json
import tempfile
import zlib
from pathlib import Path

import numpy as np
import torch
from peft import LoraConfig, get_peft_model
from safetensors.numpy import load_file
from torch.nn.utils import parametrize
from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForImageTextToText

from benchmarks.peers.finetune_reference import create_optimizer
from workers.recipes.finetune.settings import PROJECTIONS

FOLDER = Path(__file__).parent
STEPS = 20
LOGITS_LENGTH = 24
PARAMS = {"learning_rate": 0.002, "warmup": 1, "weight_decay": 0.1}
SIZES = {"vocab_size": 37, "hidden_size": 12, "num_hidden_layers": 2, "head_dim": 8, "initializer_range": 0.3}
SIZES |= {"num_attention_heads": 4, "num_key_value_heads": 2}
EXPERTS = {"num_experts": 5, "num_experts_per_tok": 2, "moe_intermediate_size": 7, "router_aux_loss_coef": 0.3}
ROPE = {"rope_type": "default", "rope_theta": 50.0, "partial_rotary_factor": 0.5, "mrope_section": [1, 1, 0]}
YARN = {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 64, "partial_rotary_factor": 0.75}
HYBRID = {"layer_types": ["linear_attention", "full_attention"], "linear_key_head_dim": 5, "linear_value_head_dim": 7}
HYBRID |= {"linear_num_key_heads": 2, "linear_num_value_heads": 4, "rope_parameters": ROPE}
VISION = {"depth": 1, "hidden_size": 8, "intermediate_size": 4, "num_heads": 2, "out_hidden_size": 12}
VISION |= {"patch_size": 2, "num_position_embeddings": 4, "spatial_merge_size": 1}
DENSE = SIZES | {"intermediate_size": 17}
MODELS = {
    "qwen3_moe": DENSE | EXPERTS | {"num_hidden_layers": 3, "mlp_only_layers": [1]},
    "qwen3_5_text": DENSE | HYBRID | {"tie_word_embeddings": True, "rope_parameters": ROPE | YARN},
    "qwen3_5_moe": {
        "text_config": SIZES | HYBRID | EXPERTS | {"shared_expert_intermediate_size": 9},
        "vision_config": VISION,
    },
}


def draw_factor(name, shape):
    """Return Muster's initial value of a LoRA factor A."""
    rng = np.random.default_rng([0, zlib.crc32(name.encode())])
    return torch.from_numpy(rng.uniform(-1, 1, shape) / shape[1] ** 0.5).float()


class ExpertAdapters(torch.nn.Module):
    """One adapter for each matrix in a stack of experts. In peft's, the gate and the up projection share A."""

    def __init__(self, names, stack, rank):
        super().__init__()
        _, outputs, inputs = stack.reshape(len(names), -1, stack.shape[2]).shape
        self.a = torch.nn.Parameter(torch.stack([draw_factor(name, (rank, inputs)) for name in names]))
        self.b = torch.nn.Parameter(torch.zeros(len(names), outputs, rank))

    def forward(self, stack):
        return stack + 2 * (self.b @ self.a).reshape(stack.shape)


def add_adapters(model, rank):
    """Add adapters to all projections, and return the function that merges them."""
    modules = dict(model.named_modules())
    targets = [name for name in modules if name.rpartition(".")[2] in PROJECTIONS]
    model_type = model.config.model_type
    model.config.model_type = "unconverted"  # or peft would adapt the experts
    adapted = get_peft_model(model, LoraConfig(r=rank, lora_alpha=2 * rank, target_modules=targets))
    model.config.model_type = model_type
    for name in targets:
        factor = model.get_submodule(name).lora_A.default.weight
        factor.data = draw_factor(name, factor.shape)
    stacks = [(name, stack) for name in modules if name.endswith(".experts") for stack in ("gate_up_proj", "down_proj")]
    for name, stack in stacks:
        names = [f"{name}.{at}.{each}_proj" for at in range(EXPERTS["num_experts"]) for each in stack.split("_")[:-1]]
        adapters = ExpertAdapters(names, getattr(modules[name], stack), rank)
        parametrize.register_parametrization(modules[name], stack, adapters)

    def merge():
        for name, stack in stacks:
            parametrize.remove_parametrizations(modules[name], stack)
        adapted.merge_and_unload()

    return merge


def select_class(name):
    return AutoModelForImageTextToText if "text_config" in MODELS[name] else AutoModelForCausalLM


def save(model, folder):
    model.save_pretrained(folder, save_original_format=model.config.model_type == "qwen3_moe")
    Path(folder, "generation_config.json").unlink()


def save_random_model(name):
    model = select_class(name).from_config(AutoConfig.for_model(name, **MODELS[name]))
    for key, parameter in model.named_parameters():
        if key.endswith("A_log"):  # some heads remember across chunks
            parameter.data = torch.linspace(-6, 0, len(parameter))
        elif parameter.ndim == 1:
            parameter.data += torch.rand_like(parameter) - 0.5
    save(model.bfloat16(), FOLDER / name)


def train(name, rank):
    """Return the final weights, the losses and the initial logits."""
    options = {"experts_implementation": "eager"} if "moe" in name else {}
    model = select_class(name).from_pretrained(FOLDER / name, dtype=torch.float32, **options)
    merge = add_adapters(model, rank) if rank else None
    logits = model(documents[0][:, :LOGITS_LENGTH]).logits[0].detach().numpy()
    losses = np.zeros(STEPS)
    optimizer, schedule = create_optimizer(model, PARAMS, STEPS)
    for step in range(STEPS):
        for ids in documents:
            loss = model(ids, labels=ids, use_cache=False, output_router_logits="moe" in name).loss
            (loss := loss * (ids.numel() - 1) / sum(each.numel() - 1 for each in documents)).backward()
            losses[step] += loss.item()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()
    if merge:
        merge()
    with tempfile.TemporaryDirectory() as folder:
        save(model, folder)
        return load_file(Path(folder, "model.safetensors")) | {"losses": losses, "logits": logits}


torch.set_num_threads(1)
torch.manual_seed(0)
first = torch.tensor([json.loads((FOLDER / "tokens.jsonl").read_text().splitlines()[0])["input_ids"]])
documents = first[:, :45], first[:, 45:73]  # when they are packed, the second crosses a chunk of Gated DeltaNet
(FOLDER / "few_tokens.jsonl").write_text("".join(json.dumps({"input_ids": x[0].tolist()}) + "\n" for x in documents))
for name in MODELS:
    save_random_model(name)
    for rank in (0, 3):
        np.savez_compressed(FOLDER / f"{name}-{rank}", **train(name, rank))
