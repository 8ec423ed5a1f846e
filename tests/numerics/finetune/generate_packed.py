"""Generates the folder `packed`: the rows that TRL's SFTTrainer packs with each strategy, and its loss on them.

Run `.venv-torch/bin/python -m tests.numerics.finetune.generate_packed`.
"""

import json
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
from datasets import Dataset
from pyarrow import Table
from tokenizers import Tokenizer, models
from transformers import PreTrainedTokenizerFast
from trl import SFTConfig, SFTTrainer

from benchmarks.peers.finetune_reference import load_model

FIXTURES = Path(__file__).parent
VOCABULARY = 37
ROW_TOKENS = 24
SIZES = (9, 4, 25, 13, 2, 7, 31, 5, 11)
PROMPT_SIZES = (3, 0, 6, 12, 1, 0, 2, 2, 4)
"""A document without a prompt has a label on its first token. `bfd_split` leaves one token of the third over."""

rng = np.random.default_rng(0)
records = [
    {"input_ids": rng.integers(0, VOCABULARY, size).tolist(), "completion_mask": [0] * prompt + [1] * (size - prompt)}
    for size, prompt in zip(SIZES, PROMPT_SIZES, strict=True)
]
words = Tokenizer(models.WordLevel({str(token): token for token in range(VOCABULARY)}, "0"))
losses = {}
for strategy in ("bfd", "bfd_split", "wrapped"):
    with TemporaryDirectory() as scratch:
        config = SFTConfig(
            output_dir=scratch,
            packing=True,
            packing_strategy=strategy,
            max_length=ROW_TOKENS,
            completion_only_loss=True,
            per_device_eval_batch_size=len(records),
            use_cpu=True,
            bf16=False,
            report_to=[],
        )
        dataset = Dataset(Table.from_pylist(records), fingerprint=strategy)
        tokenizer = PreTrainedTokenizerFast(tokenizer_object=words, eos_token="1", pad_token="30")
        model = load_model(FIXTURES / "qwen3")
        trainer = SFTTrainer(model, config, train_dataset=dataset, eval_dataset=dataset, processing_class=tokenizer)
        trainer.eval_dataset.to_json(FIXTURES / "packed" / f"{strategy}.jsonl")
        losses[strategy] = trainer.evaluate()["eval_loss"]
(FIXTURES / "packed" / "losses.json").write_text(json.dumps(losses, indent=2) + "\n")
