"""The difference between the log-probabilities of the sampler and of training, for every model family."""

from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.report import Report
from tests.numerics.finetune.rollouts import FAMILIES, PROMPTS, describe_job
from tests.numerics.runs import train
from workers.recipes.finetune import FOLDER

MAX_MISMATCH = 1e-5


def measure_mismatch(folder: Path, model: str) -> list[float]:
    """Return the mean mismatch in each of two steps. Every other family trains with LoRA.

    One prompt takes two passes, and the cache grows. Sequences end at different times, and leave their batch.
    """
    prompts = [[{"role": "user", "content": "a long one? " * 25}], *PROMPTS[:3]]
    params = {"temperature": 1.3, "max_completion_length": 30, "config": {"max_position_embeddings": 512}}
    params |= {"lora": 3, "lora_targets": "all-linear"} if FAMILIES.index(model) % 2 else {}
    run = train(FOLDER, 1, folder, **describe_job(folder, model, params, prompts, steps=2))
    return [record.value for record in run.records if record.name == "sampler_mismatch"]


def check_mismatch(report: Report) -> None:
    """Train the tiny model of each family."""
    found = []
    for model in FAMILIES:
        with TemporaryDirectory() as folder:
            found += measure_mismatch(Path(folder), model)
    goal = f"mean mismatch below {MAX_MISMATCH} in fp32, for {len(FAMILIES)} models of all families"
    report.goal(goal, f"{max(found):.1e}", max(found) < MAX_MISMATCH)
