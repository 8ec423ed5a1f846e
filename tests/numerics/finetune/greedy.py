"""Prints the greedy tokens and logits of each model and adapter in greedy.json, for test_generation.py."""

import json
import sys
from pathlib import Path

from workers.inference import model
from workers.inference.decoding import generate_tokens
from workers.inference.folder import ModelFiles
from workers.inference.sampling import Sampling

FOLDER = Path(__file__).parent


def generate(name, prompt, count):
    base, is_adapter, _ = name.partition("+")
    loaded = model.LanguageModel(ModelFiles(FOLDER / base, FOLDER / "adapters" / base if is_adapter else None))
    tokens = list(generate_tokens(loaded, prompt, Sampling(count)))
    logits = [float(loaded.compute_logits(prompt + tokens[:index]).max()) for index in range(count)]  # after a reset
    return {"tokens": tokens, "logits": logits}


if __name__ == "__main__":
    model.start_runtime(1)
    model.PREFILL_CHUNK = 7  # the second chunk of the prompt attends to the cache
    cases = json.loads((FOLDER / "greedy.json").read_text())
    json.dump({name: generate(name, case["prompt"], len(case["tokens"])) for name, case in cases.items()}, sys.stdout)
