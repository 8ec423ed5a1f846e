"""Reference for on-policy distillation, with transformers in fp32. Launched by torch_run with a JSON request.

With `completions`, it saves the gradient on those. Otherwise it measures each student's KL divergence from the teacher.
"""

import argparse
import json
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_file
from transformers import PreTrainedTokenizerFast

from benchmarks.peers.finetune_reference import load_model

Json = dict[str, Any]


def compute_log_softmax(model: Any, prompt: list[int], tokens: list[int], temperature: float = 1.0) -> torch.Tensor:
    """Return the distribution before each token of a completion."""
    logits = model(torch.tensor([prompt + tokens[:-1]]), logits_to_keep=len(tokens)).logits[0]
    return (logits / temperature).log_softmax(1)


def score_events(model: Any, prompt: list[int], tokens: list[int], request: Json) -> torch.Tensor:
    """Return each token's log-probability. That of a stop token is the one of stopping with any."""
    stops = request["stop_tokens"]
    rows = zip(compute_log_softmax(model, prompt, tokens, request["temperature"]), tokens, strict=True)
    return torch.stack([row[stops].logsumexp(0) if token in stops else row[token] for row, token in rows])


def differentiate(request: Json, teacher: Any, prompts: list[list[int]]) -> Json:
    """Save the policy gradient for the advantages log q − log p, and return the mean of log p − log q."""
    student = load_model(request["student"])
    last = teacher.config.vocab_size - 1
    terms = []
    estimates = []
    for prompt, tokens in zip(prompts, request["completions"], strict=True):
        known = [min(token, last) for token in tokens]
        own = score_events(student, prompt, tokens, request)
        with torch.no_grad():
            theirs = score_events(teacher, prompt, known, request)
        estimates.append(own.detach() - theirs)
        terms.append(estimates[-1] * own)
    torch.cat(terms).mean().backward()
    save_file({name: item.grad for name, item in student.named_parameters()}, request["gradients"])
    return {"kl": torch.cat(estimates).mean().item()}


@torch.no_grad()
def measure_divergence(folder: str, teacher: Any, prompts: list[list[int]], tokenizer: Any, length: int) -> float:
    """Return the reverse KL divergence over the whole vocabulary, per token of the student's own samples."""
    student = load_model(folder)
    torch.manual_seed(0)
    batch = tokenizer.pad({"input_ids": prompts}, padding_side="left", return_tensors="pt")
    sampling = {"do_sample": True, "temperature": 1.0, "top_k": 0, "top_p": 1.0, "max_new_tokens": length}
    rows = student.generate(**batch, **sampling)[:, batch["input_ids"].shape[1] :].tolist()
    divergences = []
    for prompt, row in zip(prompts, rows, strict=True):
        tokens = row[: row.index(tokenizer.eos_token_id) + 1] if tokenizer.eos_token_id in row else row
        own, theirs = (compute_log_softmax(model, prompt, tokens) for model in (student, teacher))
        divergences.append((own.exp() * (own - theirs)).sum(1))
    return float(torch.cat(divergences).mean())


def main() -> None:
    """Compute, and write the results."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("request", type=json.loads)
    parser.add_argument("--out", type=Path, required=True)
    options, _ = parser.parse_known_args()
    request = options.request
    torch.set_num_threads(1)
    teacher = load_model(request["teacher"])
    tokenizer = PreTrainedTokenizerFast.from_pretrained(request["student"])
    prompts = tokenizer.apply_chat_template(request["prompts"], add_generation_prompt=True, return_dict=False)
    if "completions" in request:
        result = differentiate(request, teacher, prompts)
    else:
        students = {"before": request["student"], "after": request["distilled"]}
        result = {
            name: measure_divergence(folder, teacher, prompts, tokenizer, request["length"])
            for name, folder in students.items()
        }
    options.out.write_text(json.dumps(result), encoding="utf-8")


if __name__ == "__main__":
    main()
