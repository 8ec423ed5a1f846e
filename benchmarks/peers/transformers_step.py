"""A bare training loop for transformers and peft: fused AdamW, no padding, and logits only for trained tokens."""

import json
import time
from pathlib import Path
from typing import Any, Literal

import torch

from benchmarks.peers.finetune_reference import create_adamw, load_model, save_random_model
from benchmarks.peers.torch_process import Json, read_peak_bytes, serve_calls

Setting = Literal["fp32", "bf16", "compiled bf16"]


def collate_records(records: list[Json]) -> Json:
    """Return the model's inputs for a micro-batch. Whole documents of one length are stacked, and others joined."""
    ids = [torch.tensor(record["input_ids"]) for record in records]
    if "labels" not in records[0]:
        rows = torch.stack(ids)
        return {"input_ids": rows[:, :-1], "labels": rows[:, 1:].contiguous()}
    labels = torch.tensor([label for record in records for label in record["labels"][1:]])
    trained = (labels >= 0).nonzero()[:, 0]
    return {
        "input_ids": torch.cat([row[:-1] for row in ids])[None],
        "position_ids": torch.cat([torch.arange(len(row) - 1) for row in ids])[None],
        "labels": labels[trained][None],
        "logits_to_keep": trained,
    }


def accumulate_gradients(model: Any, records: list[Json], size: int, *, is_bf16: bool = False) -> float:
    """Run a step's micro-batches, which must have equally many labels, and return its loss."""
    total = 0.0
    for begin in range(0, len(records), size):
        inputs = collate_records(records[begin : begin + size])
        with torch.autocast("cpu", torch.bfloat16, enabled=is_bf16):
            loss = model(**inputs, shift_labels=inputs["labels"], use_cache=False).loss * size / len(records)
        loss.backward()
        total += loss.item()
    return total


def train_model(params: Json, batches: str, micro_batch_size: int, setting: Setting = "fp32") -> Json:
    """Train with the recipe's params on a JSON file with each step's records. Return the fields of `Training`."""
    model = load_model(params["model"], params["lora"], params.get("lora_targets")).train()
    is_bf16 = setting != "fp32"
    for item in model.parameters():
        if is_bf16 and not item.requires_grad:  # autocast then need not convert it in each step
            item.data = item.data.bfloat16()
    if setting == "compiled bf16":  # the layers share one compilation
        for layer in (model.get_base_model() if params["lora"] else model).model.layers:
            layer.compile()
    if getattr(model.config, "num_experts", 0):
        model.set_experts_implementation("grouped_mm")
        model.config.output_router_logits = True
    optimizer = create_adamw(model, params)
    losses = []
    seconds = []
    for records in json.loads(Path(batches).read_bytes()):
        began = time.perf_counter()
        losses.append(accumulate_gradients(model, records, micro_batch_size, is_bf16=is_bf16))
        optimizer.step()
        optimizer.zero_grad()
        seconds.append(time.perf_counter() - began)
    return {"seconds": seconds, "metrics": {"loss": losses}, "peak_bytes": read_peak_bytes()}


def prepare_training(params: Json) -> float:
    """Return the Unix time at which the first step could begin."""
    model = load_model(params["model"]).train()
    create_adamw(model, params)
    return time.time()


if __name__ == "__main__":
    serve_calls(save_random_model, train_model, prepare_training)
