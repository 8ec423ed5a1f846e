"""Reference fine-tuning and generation with transformers and peft, in fp32 on one thread.

Launched by torch_run. --calls is a JSON list of function names and arguments; their results are written to --out.
"""

import argparse
import json
import re
import zlib
from pathlib import Path
from typing import Any

import numpy as np
import torch
from peft import LoraConfig, PeftModel, get_peft_model
from torch import nn
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer, get_cosine_schedule_with_warmup

Json = dict[str, Any]
SEED = 0
MAX_NEW_TOKENS = 48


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
    adapted = get_peft_model(model, LoraConfig(r=rank, lora_alpha=2 * rank, target_modules=targets, **options))
    for name, parameter in model.named_parameters():
        if ".lora_A." in name:
            rng = np.random.default_rng([SEED, zlib.crc32(name.partition(".lora_A.")[0].encode())])
            bound = parameter.shape[1] ** -0.5
            if not 0.75 * bound < parameter.abs().max() <= bound:
                raise RuntimeError(f"peft initializes {name} from another distribution")
            parameter.data.copy_(torch.from_numpy(rng.uniform(-bound, bound, parameter.shape)))
    return adapted


def create_optimizer(model: nn.Module, params: Json, steps: int) -> tuple[Any, Any]:
    """Return AdamW without weight decay on biases and norms, and its cosine schedule."""
    trained = [item for item in model.parameters() if item.requires_grad]
    groups = [{"params": [item for item in trained if item.ndim > 1], "weight_decay": params["weight_decay"]}]
    groups += [{"params": [item for item in trained if item.ndim == 1], "weight_decay": 0}]
    optimizer = torch.optim.AdamW(groups, params["learning_rate"], fused=True)
    return optimizer, get_cosine_schedule_with_warmup(optimizer, params["warmup"], steps)


def run_sample(model: nn.Module, sample: torch.Tensor, label_count: int) -> Any:
    """Run one packed sequence. transformers derives the document boundaries from the positions."""
    ids, positions, labels = sample[:, None]
    loss_inputs = {"labels": labels, "shift_labels": labels, "num_items_in_batch": label_count}
    return model(input_ids=ids, position_ids=positions, use_cache=False, **loss_inputs)


def train_model(params: Json, inputs: str) -> Json:
    """Return the initial logits' largest difference from Muster's, the losses, and the process's peak RSS so far."""
    model = load_model(params["model"], params["lora"], params.get("lora_targets")).train()
    saved = np.load(inputs)
    batches = torch.from_numpy(saved["batches"]).long()
    losses = []
    with torch.no_grad():
        error = run_sample(model, batches[0, 0], 1).logits[0].sub_(torch.from_numpy(saved["logits"])).abs_().max()
    optimizer, schedule = create_optimizer(model, params, len(batches))
    for batch in batches:
        losses.append(0.0)
        for sample in batch:
            loss = run_sample(model, sample, int((batch[:, 2] >= 0).sum())).loss
            loss.backward()
            losses[-1] += loss.item()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()
    peak = 1024 * int(re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[0])
    return {"logits_error": error.item(), "losses": losses, "peak": peak}


def generate_completions(folder: str, prompts: list[str], adapter: str | None = None) -> list[str]:
    """Return the greedy answer to each prompt."""
    model = load_model(folder)
    tokenizer = AutoTokenizer.from_pretrained(folder, padding_side="left")
    if adapter:
        model = PeftModel.from_pretrained(model, adapter)
    chats = [[{"role": "user", "content": prompt}] for prompt in prompts]
    inputs = tokenizer.apply_chat_template(chats, add_generation_prompt=True, padding=True, return_tensors="pt")
    outputs = model.generate(**inputs, max_new_tokens=MAX_NEW_TOKENS, do_sample=False)
    return tokenizer.batch_decode(outputs[:, inputs["input_ids"].shape[1] :], skip_special_tokens=True)


def main() -> None:
    """Run the calls in order."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--calls", type=json.loads, required=True)
    parser.add_argument("--out", type=Path, required=True)
    options, _ = parser.parse_known_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    torch.manual_seed(SEED)
    functions = {function.__name__: function for function in (save_random_model, train_model, generate_completions)}
    results = [functions[name](*arguments) for name, *arguments in options.calls]
    options.out.write_text(json.dumps({"results": results}), encoding="utf-8")


if __name__ == "__main__":
    main()
