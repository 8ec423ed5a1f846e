"""Counts the tokens that transformers routes to each expert of a model, in the PyTorch environment.

Standard input has the arguments of `count_routed_tokens` as JSON, and the last line of the output has its result.
"""

import json
import sys

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer


def count_routed_tokens(folder: str, texts: list[str], length: int) -> list[list[int]]:
    """Return the counts by layer and expert, for the first `length` tokens of each text."""
    tokenizer = AutoTokenizer.from_pretrained(folder)
    model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    routers = []
    for text in texts:
        ids = tokenizer(text, return_tensors="pt")["input_ids"][:, :length]
        routers.append(torch.stack(model(ids, output_router_logits=True).router_logits))
    logits = torch.cat(routers, 1)
    choices = logits.topk(model.config.num_experts_per_tok).indices
    return [layer.ravel().bincount(minlength=logits.shape[2]).tolist() for layer in choices]


if __name__ == "__main__":
    torch.set_num_threads(1)
    torch.set_grad_enabled(False)
    sys.stdout.write(json.dumps(count_routed_tokens(**json.load(sys.stdin))) + "\n")
