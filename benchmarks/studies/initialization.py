"""The experiment that decides the defaults of depth-scaled initialization and the z-loss."""

import argparse
import tempfile
from collections.abc import Mapping
from itertools import product
from pathlib import Path

from benchmarks.studies.output import print_header, print_row
from tests.support.datasets.real_texts import write_tokens
from tests.support.fork_servers import SERVERS
from workers.common.local_spec import read_spec
from workers.local import run_local
from workers.recipes.finetune import FOLDER
from workers.recipes.finetune.option_groups.training import SCRATCH_LEARNING_RATE

VOCAB_SIZE = 4096
CONFIG = {"model_type": "qwen3", "hidden_size": 64, "intermediate_size": 192, "num_hidden_layers": 12}
CONFIG |= {"num_attention_heads": 2, "num_key_value_heads": 1, "head_dim": 32, "vocab_size": VOCAB_SIZE}
SOURCE_BYTES = 1 << 20
SPEC = {"epochs": None, "steps": 120, "shards": 1, "shard_batch": 8, "eval_on_start": False}
PARAMS = {"objective": "pretrain", "config": CONFIG, "length": 64, "validation_samples": 64}
RATES = (SCRATCH_LEARNING_RATE, 1e-2)
SEEDS = (0, 1)
BASELINE = {"depth_scaled_init": False, "z_loss": 0.0}
OPTIONS = {"depth_scaled_init": True, "z_loss": 1e-4}


def train_model(params: Mapping[str, object], seed: int) -> float:
    """Return the final validation loss of a run on one rank."""
    spec = read_spec(FOLDER) | SPEC | {"params": params, "seed": seed}
    with tempfile.TemporaryDirectory(prefix="muster-initialization-") as scratch:
        return run_local(spec, FOLDER, 1, Path(scratch), servers=SERVERS).result.evaluation["eval_loss"]


def main() -> None:
    """Train without the options and with each of them, and print each seed's validation loss."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    variants = {"neither": BASELINE} | {name: BASELINE | {name: value} for name, value in OPTIONS.items()}
    print_header("Learning rate", "Seed", *variants)
    with tempfile.TemporaryDirectory(prefix="muster-initialization-") as folder:
        common = PARAMS | write_tokens(Path(folder), SOURCE_BYTES, VOCAB_SIZE)
        for rate, seed in product(RATES, SEEDS):
            losses = [train_model(common | each | {"learning_rate": rate}, seed) for each in variants.values()]
            print_row(rate, seed, *(f"{loss:.3f}" for loss in losses))


if __name__ == "__main__":
    main()
