"""The experiment that decides the defaults of depth-scaled initialization and the z-loss."""

import json
import tempfile
from collections.abc import Mapping, Sequence
from datetime import timedelta
from itertools import product
from pathlib import Path
from statistics import mean

import numpy as np
from tokenizers import Tokenizer

from benchmarks.pretraining.small_qwen import END_TOKEN, VOCAB_SIZE, train_tokenizer
from benchmarks.pretraining.texts import write_sources
from benchmarks.report import Json, Report
from workers.common.local_spec import read_spec
from workers.host.forking import ForkServers
from workers.local import run_local
from workers.recipes.finetune import FOLDER
from workers.recipes.finetune.settings import SCRATCH_LEARNING_RATE, read_params

CONFIG = {"model_type": "qwen3", "hidden_size": 64, "intermediate_size": 192, "num_hidden_layers": 12}
CONFIG |= {"num_attention_heads": 2, "num_key_value_heads": 1, "head_dim": 32, "vocab_size": VOCAB_SIZE}
SOURCES = ("prose", "code")
SOURCE_BYTES = 1 << 20
SPEC = {"epochs": None, "steps": 120, "shards": 1, "shard_batch": 8, "eval_on_start": False}
PARAMS = {"objective": "pretrain", "config": CONFIG, "length": 64, "validation_samples": 64}
RATES = (SCRATCH_LEARNING_RATE, 1e-2)
SEEDS = (0, 1)
BASELINE = {"depth_scaled_init": False, "z_loss": 0.0}
OPTIONS = {"depth_scaled_init": True, "z_loss": 1e-4}
MARGIN = 0.01
"""A smaller change of the validation loss, in nats per token, counts as none."""


def measure(report: Report) -> None:
    """Train without the options and with each of them, and compare the defaults with the result."""
    variants = {"neither": BASELINE} | {name: BASELINE | {name: value} for name, value in OPTIONS.items()}
    losses: dict[str, dict[float, list[float]]] = {name: {rate: [] for rate in RATES} for name in variants}
    with tempfile.TemporaryDirectory(prefix="muster-stability-") as name:
        servers = ForkServers(Path(name), timedelta(seconds=20))
        common = PARAMS | write_tokens(Path(name))
        for seed, rate, variant in product(SEEDS, RATES, variants):
            loss = train_model(common | variants[variant] | {"learning_rate": rate}, seed, servers)
            losses[variant][rate].append(loss)
            if variant in OPTIONS:
                baseline = losses["neither"][rate][-1]
                label = f"validation loss with and without {variant}: learning rate {rate:g}, seed {seed}"
                report.row(label, f"{loss:.4f}", f"{baseline:.4f}", f"{loss / baseline:.4f}")

    report.figures["stability"] = losses
    defaults = read_params(common)
    for option in OPTIONS:
        gains = [np.subtract(losses["neither"][rate], losses[option][rate]).tolist() for rate in RATES]
        found = " and ".join(f"{-mean(each):+.3f}" for each in gains)
        is_met = bool(getattr(defaults, option)) == is_beneficial(gains)
        report.goal(f"{option} is on by default if and only if it lowers the validation loss", found, is_met)


def is_beneficial(gains: Sequence[Sequence[float]]) -> bool:
    """Return whether every seed gains at one learning rate, and the mean loses at none. `gains` has a row per rate."""
    return any(min(each) >= MARGIN for each in gains) and all(mean(each) > -MARGIN for each in gains)


def write_tokens(folder: Path) -> Json:
    """Tokenize the texts into one array per source, and return the params that read them."""
    texts = write_sources(folder / "text", SOURCE_BYTES)
    train_tokenizer(folder / "tokenizer", [path for name in SOURCES for path in texts[name]])
    tokenizer = Tokenizer.from_file(str(folder / "tokenizer" / "tokenizer.json"))
    end_token = tokenizer.token_to_id(END_TOKEN)
    sources = {name: str(folder / f"{name}.npy") for name in SOURCES}
    for name, array in sources.items():
        documents = [json.loads(line)["text"] for path in texts[name] for line in path.read_bytes().splitlines()]
        tokens = [token for each in tokenizer.encode_batch_fast(documents) for token in (*each.ids, end_token)]
        np.save(array, np.array(tokens, np.uint16))
    return {"sources": sources, "end_token": end_token}


def train_model(params: Mapping[str, object], seed: int, servers: ForkServers) -> float:
    """Return the final validation loss of a run on one rank."""
    spec = read_spec(FOLDER) | SPEC | {"params": params, "seed": seed}
    with tempfile.TemporaryDirectory(prefix="muster-stability-") as scratch:
        return run_local(spec, FOLDER, 1, Path(scratch), servers=servers).result.evaluation["eval_loss"]
