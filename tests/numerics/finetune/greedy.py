"""Prints the greedy tokens and logits of the named models and adapters of greedy.json, for test_generation.py."""

import json
import sys
from pathlib import Path

from workers.inference import model
from workers.inference.decoding import generate_tokens
from workers.inference.folder import ModelFiles
from workers.inference.sampling import TokenSampling

FOLDER = Path(__file__).parent


def generate(name, prompt, count):
    base, is_adapter, _ = name.partition("+")
    loaded = model.LanguageModel(ModelFiles(FOLDER / base, FOLDER / "adapters" / base if is_adapter else None))
    tokens = list(generate_tokens(loaded, prompt, TokenSampling(count)))
    logits = [float(loaded.compute_logits(prompt + tokens[:index]).max()) for index in range(count)]  # after a reset
    return {"tokens": tokens, "logits": logits}


if __name__ == "__main__":
    model.start_runtime(1)
    model.PREFILL_CHUNK = 7  # the second chunk of the prompt attends to the cache
    cases = json.loads((FOLDER / "greedy.json").read_text())
    found = {name: generate(name, cases[name]["prompt"], len(cases[name]["tokens"])) for name in sys.argv[1:]}
    json.dump(found, sys.stdout)
