"""Held-out loss of SmolLM2-135M-Instruct with the default batches of CPUs and of NPUs, both computed on a CPU.

LoRA learns to write the first line of a function's docstring from its signature. The records have 16 to 48 tokens, a
quarter of the short chats in `benchmarks.studies.npu`, so that an epoch takes minutes on one core. The batch `unpacked`
is the default on CPUs for data that is too small to be packed, such as 1,000 short chats.
"""

import argparse
import random
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory

from tokenizers import Tokenizer

from benchmarks.recipe_jobs import LORA_RANK, fetch_model, write_records
from benchmarks.report import Json
from benchmarks.studies.output import print_header, print_row
from tests.support.datasets.real_texts import read_summaries
from tests.support.fork_servers import SERVERS
from workers.common.local_spec import read_spec
from workers.local import run_local
from workers.recipes.finetune import FOLDER
from workers.recipes.finetune.option_groups.training import KERNEL_VERSION

SIZES = 1000, 2000
HELD_OUT = 300
LENGTHS = range(16, 49)
BATCHES: dict[str, tuple[int, Json]] = {
    "cpu": (4, {}),
    "unpacked": (4, {"pack": False}),
    "unpacked-9": (9, {"pack": False}),
    "npu": (1, {"pack_length": 4096}),
}
"""The samples of a step, and the params that `muster finetune` stores."""


def list_records(model: Path) -> list[Json]:
    """Return the records of LENGTHS in a random order. Their lengths include the end token."""
    tokenizer = Tokenizer.from_file(str(model / "tokenizer.json"))
    records = [{"prompt": f"def {signature}:\n", "completion": line} for signature, line in read_summaries()]
    random.Random(0).shuffle(records)
    return [each for each in records if len(tokenizer.encode("".join(each.values())).ids) + 1 in LENGTHS]


def train_adapter(params: Json, batch: int, epochs: int, scratch: Path) -> tuple[int, float]:
    """Return the steps and the final held-out loss of a run on one rank."""
    spec = read_spec(FOLDER) | {"params": params, "shards": batch, "epochs": epochs}
    spec |= {"eval_on_start": False, "conformance": "off"}
    with TemporaryDirectory(dir=scratch) as folder:
        result = run_local(spec, FOLDER, 1, Path(folder), servers=SERVERS).result
    return result.steps, result.evaluation["eval_loss"]


def main() -> None:
    """Train with each combination of the arguments."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--records", type=int, nargs="+", default=SIZES)
    parser.add_argument("--batches", choices=BATCHES, nargs="+", default=BATCHES)
    parser.add_argument("--rates", type=float, nargs="+", default=[None], help="by default the recipe's")
    parser.add_argument("--epochs", type=int, default=1)
    given = parser.parse_args()
    model = fetch_model()
    records = list_records(model)
    if max(given.records) > len(records) - HELD_OUT:
        parser.error(f"--records must be at most {len(records) - HELD_OUT}")
    print_header("Records", "Batch", "Learning rate", "Steps", "Held-out loss")
    with TemporaryDirectory(prefix="muster-batch-size-") as name:
        scratch = Path(name)
        common = {"model": str(model), "lora": LORA_RANK, "template": "plain", "kernels": KERNEL_VERSION}
        common["validation_data"] = str(write_records(scratch / "held-out.jsonl", records[:HELD_OUT]))
        for count, kind, rate in product(given.records, given.batches, given.rates):
            data = write_records(scratch / f"{count}.jsonl", records[HELD_OUT : HELD_OUT + count])
            batch, params = BATCHES[kind]
            params = common | params | {"data": str(data), "learning_rate": rate}
            steps, loss = train_adapter(params, batch, given.epochs, scratch)
            print_row(count, kind, rate or "default", steps, f"{loss:.4f}")


if __name__ == "__main__":
    main()
