"""Baseline for GRPO: TRL's GRPOTrainer in fp32. Launched by torch_run with a JSON request.

With `completions`, it takes SGD steps on those, the last from the given `weights`, and saves each step's gradients.
Otherwise it trains and evaluates.
"""

import argparse
import json
import resource
import runpy
import time
from pathlib import Path
from typing import Any

import datasets
import torch
import transformers
import trl
from finetune_reference import load_model
from llama_step import keep_heap
from pyarrow import Table
from safetensors.torch import load_file, save_file

Json = dict[str, Any]
SETTINGS = {"use_cpu": True, "bf16": False, "gradient_checkpointing": False, "logging_steps": 1}
SETTINGS |= {"save_strategy": "no", "report_to": [], "disable_tqdm": True, "pad_to_multiple_of": None}


class Observer(transformers.TrainerCallback):  # type: ignore[misc]
    """Keeps the time at which each step ends."""

    def __init__(self) -> None:
        self.times = [time.perf_counter()]

    def on_step_end(self, *_: Any, **__: Any) -> None:
        """Note the time."""
        self.times.append(time.perf_counter())


class GradientSaver(transformers.TrainerCallback):  # type: ignore[misc]
    """Saves each step's gradients, and loads weights before the last step. Both have the names of Muster's export."""

    def __init__(self, request: Json, model: torch.nn.Module) -> None:
        self.request = request
        self.trained = {
            name.removeprefix("base_model.model.").replace(".default", ""): each
            for name, each in model.named_parameters()
            if each.requires_grad
        }

    def on_step_begin(self, _: Any, state: transformers.TrainerState, *__: Any, **___: Any) -> None:
        """Load the weights."""
        if state.global_step + 1 == state.max_steps:
            weights = load_file(self.request["weights"])
            for name, each in self.trained.items():
                each.data.copy_(weights[name])

    def on_pre_optimizer_step(self, _: Any, state: transformers.TrainerState, *__: Any, **___: Any) -> None:
        """Save the gradients."""
        gradients = {name: each.grad for name, each in self.trained.items() if each.grad is not None}
        save_file(gradients, f"{self.request['gradients']}-{state.global_step + 1}")


def read_dataset(path: str) -> datasets.Dataset:
    """Read JSON Lines. Hashing the table fails with dill 0.4.1."""
    rows = [json.loads(line) for line in Path(path).read_text(encoding="utf-8").splitlines()]
    return datasets.Dataset(Table.from_pylist(rows), fingerprint=Path(path).stem)


def create_trainer(request: Json, observer: Observer) -> trl.GRPOTrainer:
    """Load the model, with the initial adapter that Muster has for the seed 0."""
    model = load_model(request["model"], request.get("lora", 0), request.get("lora_targets"))
    functions = runpy.run_path(request["rewards"])
    tokenizer = transformers.PreTrainedTokenizerFast.from_pretrained(request["model"])
    tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
    return trl.GRPOTrainer(
        model,
        [functions[name] for name in request["functions"]],
        trl.GRPOConfig("trainer", **SETTINGS | request["settings"]),
        train_dataset=read_dataset(request["data"]),
        eval_dataset=read_dataset(request["validation"]) if "validation" in request else None,
        processing_class=tokenizer,
        callbacks=[observer],
    )


def fix_completions(trainer: trl.GRPOTrainer, completions: list[list[int]]) -> None:
    """Replace the sampler, and nothing else."""

    def generate(input_ids: torch.Tensor, **_: Any) -> torch.Tensor:
        rows = torch.nn.utils.rnn.pad_sequence(
            [*map(torch.tensor, completions)], True, trainer.processing_class.pad_token_id
        )
        return torch.cat([input_ids, rows], 1)

    trainer.model.generate = generate


def main() -> None:
    """Train, and write the results."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("request", type=json.loads)
    parser.add_argument("--out", type=Path, required=True)
    options, _ = parser.parse_known_args()
    request = options.request
    keep_heap()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # as Muster does
    observer = Observer()
    trainer = create_trainer(request, observer)
    trainer.remove_callback(transformers.PrinterCallback)
    if "completions" in request:
        fix_completions(trainer, request["completions"])
        trainer.add_callback(GradientSaver(request, trainer.model))
    trainer.train()
    if "validation" in request:
        trainer.evaluate()
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
    result = {"history": trainer.state.log_history, "times": observer.times, "peak_bytes": peak}
    options.out.write_text(json.dumps(result), encoding="utf-8")


if __name__ == "__main__":
    main()
