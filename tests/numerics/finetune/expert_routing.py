"""Counts the tokens that transformers routes to each expert of a model, in the PyTorch environment.

Standard input has the arguments of `count_routed_tokens` as JSON, and the last line of the output has its result.
"""

import json
import sys

import torch
from transformers import AutoModelForCausalLM


def count_routed_tokens(folder: str, samples: list[list[int]]) -> list[list[int]]:
    """Return the counts by layer and expert."""
    model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    routers = (module for name, module in model.named_modules() if name.endswith("mlp.gate"))
    counts = {router: torch.zeros(len(router.weight), dtype=torch.int64) for router in routers}

    def count_choices(router: torch.nn.Module, _: object, outputs: tuple[torch.Tensor, ...]) -> None:
        counts[router] += outputs[2].ravel().bincount(minlength=len(router.weight))

    for router in counts:
        router.register_forward_hook(count_choices)
    model(torch.tensor(samples))
    return [each.tolist() for each in counts.values()]


if __name__ == "__main__":
    torch.set_num_threads(1)
    torch.set_grad_enabled(False)
    sys.stdout.write(json.dumps(count_routed_tokens(**json.load(sys.stdin))) + "\n")
