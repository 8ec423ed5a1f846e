"""Prints the logits of the named adapters of adapters.json, for test_adapters.py."""

import json
import sys
from pathlib import Path

from workers.inference.folder import ModelFiles
from workers.inference.model import LanguageModel, start_runtime

FOLDER = Path(__file__).parent
PROMPT_LENGTH = 9

if __name__ == "__main__":
    start_runtime(1)
    cases = json.loads((FOLDER / "adapters.json").read_text())
    ids = json.loads((FOLDER / "tokens.jsonl").read_text().splitlines()[0])["input_ids"][:PROMPT_LENGTH]
    files = {kind: ModelFiles(FOLDER / cases[kind]["base"], FOLDER / "adapters" / kind) for kind in sys.argv[1:]}
    json.dump({kind: LanguageModel(each).compute_logits(ids).tolist() for kind, each in files.items()}, sys.stdout)
