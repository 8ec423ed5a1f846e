"""Generator of lr_schedules.json, the learning rates of transformers. Run it with PyTorch installed."""

import json
from pathlib import Path

import torch
from transformers import TrainingArguments, get_scheduler

STEPS = 11
PEAK = 0.3
CASES = [
    *((warmup, "cosine", 0, "cosine", {}) for warmup in (0, 1, 3, 0.1, 11, 20)),
    (3, "cosine", 0.05, "cosine_with_min_lr", {"min_lr": 0.05}),
    (3, "linear", 0, "linear", {}),
    (3, "linear", 0.05, "polynomial", {"lr_end": 0.05}),
    (3, "constant", 0, "constant_with_warmup", {}),
]
WSD_CASES = [(3, 0, 4, 4), (3, 0.05, 4, 4), (0, 0, 0.2, 3), (0.1, 0.05, 0, 0), (3, 0, 8, 8)]
"""The warmup, the floor, the cooldown, and its length in steps."""


def record_rates(warmup, name, options):
    optimizer = torch.optim.SGD([torch.zeros(1)], PEAK)
    steps = TrainingArguments(warmup_steps=warmup, use_cpu=True).get_warmup_steps(STEPS)
    scheduler = get_scheduler(name, optimizer, steps, STEPS, options)
    for _ in range(STEPS):
        yield optimizer.param_groups[0]["lr"]
        optimizer.step()
        scheduler.step()


if __name__ == "__main__":
    rows = [json.dumps([[PEAK, *case[:3]], [*record_rates(case[0], *case[3:])]]) for case in CASES]
    for warmup, floor, cooldown, count in WSD_CASES:
        rates = record_rates(warmup, "warmup_stable_decay", {"num_decay_steps": count, "min_lr_ratio": floor / PEAK})
        rows.append(json.dumps([[PEAK, warmup, "wsd", floor, cooldown], [*rates]]))
    Path(__file__).with_suffix(".json").write_text("[\n" + ",\n".join(rows) + "\n]\n")
