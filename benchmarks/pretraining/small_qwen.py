"""The job of the end-to-end sections: a small Qwen3 on real text, through the `muster` commands."""

import json
from dataclasses import dataclass
from pathlib import Path

from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers

from benchmarks.pretraining.texts import write_sources
from benchmarks.report import Json
from benchmarks.service import Service, run_cli

END_TOKEN = "<|endoftext|>"
VOCAB_SIZE = 4096
"""With Qwen's own vocabulary, the output head would take 97 % of the arithmetic."""
SOURCE_BYTES = 2 << 20
CONFIG = {"model_type": "qwen3", "hidden_size": 128, "intermediate_size": 384, "num_hidden_layers": 2}
CONFIG |= {"num_attention_heads": 4, "num_key_value_heads": 2, "head_dim": 32, "tie_word_embeddings": True}


@dataclass(frozen=True, slots=True)
class Workload:
    """The arguments of `muster pretrain` on one service."""

    service: Service
    config: Path
    sources: dict[str, Path]

    def pretrain(self, *options: str) -> str:
        """Run `muster pretrain` to its end, and return the job's id."""
        sources = [f"{name}={folder}" for name, folder in self.sources.items()]
        return run_job(self.service, "pretrain", str(self.config), *sources, *options)

    def read_metric(self, job: str, name: str) -> dict[int, float]:
        """Return a metric's values by step."""
        points = {row["step"]: row["value"] for row in self.service.client.rows(job, "metrics", name=name)}
        return dict(sorted(points.items()))


def run_job(service: Service, *words: str) -> str:
    """Run a command that follows its job to success, and return the job's id."""
    return json.loads(run_cli(service.home, *words, "--json").splitlines()[0])["id"]


def prepare_workload(service: Service, folder: Path, model: Json = CONFIG, vocab_size: int = VOCAB_SIZE) -> Workload:
    """Collect the texts, train a tokenizer on them, and run `muster tokenize` on each source."""
    texts = write_sources(folder / "text", SOURCE_BYTES)
    tokenizer = train_tokenizer(folder / "tokenizer", [path for paths in texts.values() for path in paths], vocab_size)
    sources = {name: folder / "tokens" / name for name in texts}
    for name, paths in texts.items():
        run_job(service, "tokenize", *map(str, paths), "--tokenizer", str(tokenizer), "--output", str(sources[name]))
    config = folder / "config.json"
    config.write_text(json.dumps(model), encoding="utf-8")
    return Workload(service, config, sources)


def train_tokenizer(folder: Path, files: list[Path], vocab_size: int = VOCAB_SIZE) -> Path:
    """Write a byte-level BPE tokenizer for JSON Lines files."""
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    alphabet = pre_tokenizers.ByteLevel.alphabet()
    trainer = trainers.BpeTrainer(
        vocab_size=vocab_size, special_tokens=[END_TOKEN], initial_alphabet=alphabet, show_progress=False
    )
    texts = (json.loads(line)["text"] for path in files for line in path.read_bytes().splitlines())
    tokenizer.train_from_iterator(texts, trainer)
    folder.mkdir()
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "tokenizer_config.json").write_text(json.dumps({"eos_token": END_TOKEN}), encoding="utf-8")
    return folder
