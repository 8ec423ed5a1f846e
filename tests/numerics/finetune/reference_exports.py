"""Loading of Muster's exports in transformers and peft. It runs in the PyTorch environment."""

import json
from pathlib import Path
from typing import Any

import torch
import transformers
from peft import AutoPeftModelForCausalLM, get_peft_model_state_dict
from safetensors.torch import load_file
from torch import nn

from benchmarks.peers.torch_process import serve_calls

Json = dict[str, Any]
OPTIONS = {"experts_implementation": "eager"}
"""The default kernel refuses the odd widths of the test models."""
ROUTER_BIAS = "e_score_correction_bias"


@torch.no_grad()
def check_exports(data: str, base: str, folder: str, loss: float) -> Json:
    """Compare the exports in a folder with each other, with their base, and with Muster's loss on the records."""
    records = [json.loads(line) for line in Path(data).read_text(encoding="utf-8").splitlines()]
    adapted = AutoPeftModelForCausalLM.from_pretrained(f"{folder}/peft", dtype=torch.float32, **OPTIONS)
    expected = get_peft_model_state_dict(adapted, save_embedding_layers=False)
    bad_keys = sorted(expected.keys() ^ load_file(f"{folder}/peft/adapter_model.safetensors").keys())
    logits = [compute_logits(adapted, records)]
    # For a multimodal model, the first class loads only the language model.
    [architecture] = transformers.AutoConfig.from_pretrained(f"{folder}/hf").architectures
    for kind in (transformers.AutoModelForCausalLM, getattr(transformers, architecture)):
        model, problems = kind.from_pretrained(f"{folder}/hf", output_loading_info=True, **OPTIONS)
        bad_keys += [str(key) for keys in problems.values() for key in keys]
        logits.append(compute_logits(model, records))
    labels = torch.tensor([label for record in records for label in record.get("labels", record["input_ids"])[1:]])
    initial = compute_logits(kind.from_pretrained(base, dtype=torch.float32, **OPTIONS), records)
    return {
        "bad_keys": bad_keys,
        "misrounded": list_misrounded(model, kind.from_pretrained(f"{folder}/bf16")),
        "loss_error": abs(nn.functional.cross_entropy(logits[-1], labels).item() - loss),
        "logits_error": (torch.stack(logits) - logits[-1]).abs().max().item(),
        "change": (initial - logits[-1]).abs().max().item(),
    }


def compute_logits(model: nn.Module, records: list[Json]) -> torch.Tensor:
    """Return the logits of all tokens that have a successor."""
    model.double()  # in float32, PyTorch's own rounding error on the random Qwen3.5 MoE is about the tolerance
    inputs = [torch.tensor([record["input_ids"]]) for record in records]
    return torch.cat([model(input_ids=ids, use_cache=False).logits[0, :-1] for ids in inputs])


def list_misrounded(model: nn.Module, rounded: nn.Module) -> list[str]:
    """Return the weights of `rounded` that are not those of `model` in bfloat16. A router's bias must be unrounded."""
    exact = model.state_dict()
    misrounded = []
    for name, values in rounded.state_dict().items():
        module, _, key = name.rpartition(".")
        stored = torch.float32 if key == ROUTER_BIAS else torch.bfloat16
        # transformers loads a router that has a bias in float32, whatever the model's dtype.
        loaded = torch.float32 if f"{module}.{ROUTER_BIAS}" in exact else torch.bfloat16
        if values.dtype != loaded or not torch.equal(values, exact[name].to(stored).to(loaded)):
            misrounded.append(name)
    return misrounded


if __name__ == "__main__":
    serve_calls(check_exports)
