"""Baseline training of any causal language model with transformers and peft, in fp32 on one thread.

Launched by torch_run. Each step trains on the same document.
"""

import argparse
import json
import re
import time
from pathlib import Path

import numpy as np
import torch
from finetune_reference import load_model


def main() -> None:
    """Write the losses, the step times and the peak RSS."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--params", type=json.loads, required=True, help="the recipe's params")
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--experts", help="the implementation of a mixture of experts")
    parser.add_argument("--out", type=Path, required=True)
    options = parser.parse_known_args()[0]
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # as Muster does
    params = options.params
    losses = []
    seconds = []
    model = load_model(params["model"], params["lora"], params.get("lora_targets")).train()
    ids = torch.from_numpy(np.load(params["data"])).long()[None]
    inputs = {"input_ids": ids[:, :-1], "labels": ids[:, 1:], "shift_labels": ids[:, 1:], "use_cache": False}
    if options.experts:
        model.set_experts_implementation(options.experts)
        inputs["output_router_logits"] = True
    trained = [item for item in model.parameters() if item.requires_grad]
    optimizer = torch.optim.AdamW(trained, params["learning_rate"], weight_decay=params["weight_decay"], fused=True)
    for _ in range(options.steps):
        began = time.perf_counter()
        (loss := model(**inputs).loss).backward()
        optimizer.step()
        optimizer.zero_grad()
        seconds.append(time.perf_counter() - began)
        losses.append(loss.item())
    peak = 1024 * int(re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[0])
    options.out.write_text(json.dumps({"losses": losses, "seconds": seconds, "peak": peak}), encoding="utf-8")


if __name__ == "__main__":
    main()
