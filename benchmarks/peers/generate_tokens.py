"""Greedy generation with transformers' key-value cache, timed after a warm-up. Launched by torch_run."""

import argparse
import json
import time
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer


def time_generation(options: argparse.Namespace, dtype: torch.dtype) -> dict[str, Any]:
    """Return the new tokens, and the seconds for them and the prompt."""
    model = AutoModelForCausalLM.from_pretrained(options.model, dtype=dtype)
    chat = json.loads(options.chat)
    tokenizer = AutoTokenizer.from_pretrained(options.model)
    model.generation_config.eos_token_id = None
    inputs = tokenizer.apply_chat_template(chat, add_generation_prompt=True, return_tensors="pt")
    model.generate(**inputs, max_new_tokens=2, do_sample=False)
    began = time.perf_counter()
    output = model.generate(**inputs, max_new_tokens=options.tokens, do_sample=False)
    return {"seconds": time.perf_counter() - began, "tokens": output[0, inputs["input_ids"].shape[1] :].tolist()}


def main() -> None:
    """Write the results in fp32 and bf16 to --out."""
    parser = argparse.ArgumentParser(description=__doc__)
    for name, kind in {"model": str, "chat": str, "tokens": int, "threads": int, "out": Path}.items():
        parser.add_argument(f"--{name}", type=kind, required=True)
    options, _ = parser.parse_known_args()
    torch.set_num_threads(options.threads)
    with torch.inference_mode():
        results = {"fp32": time_generation(options, torch.float32), "bf16": time_generation(options, torch.bfloat16)}
    options.out.write_text(json.dumps(results), encoding="utf-8")


if __name__ == "__main__":
    main()
