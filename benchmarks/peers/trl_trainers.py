"""TRL's SFTTrainer and GRPOTrainer with peft, in fp32 and without gradient checkpointing."""

import json
import runpy
import time
from collections import defaultdict
from pathlib import Path
from typing import Any

import datasets
import numpy as np
import peft
import torch
import transformers
import trl
from pyarrow import Table  # type: ignore[import-untyped]
from tokenizers import Tokenizer, models

from benchmarks.peers.finetune_reference import load_model, save_random_model
from benchmarks.peers.torch_process import Json, read_peak_bytes, serve_calls

SETTINGS: Json = {"use_cpu": True, "bf16": False, "gradient_checkpointing": False, "optim": "adamw_torch_fused"}
SETTINGS |= {"logging_steps": 1, "save_strategy": "no", "report_to": [], "disable_tqdm": True}
SHARED_NAMES = ("learning_rate", "temperature", "scale_rewards", "mask_truncated_completions", "max_completion_length")
GRPO_NAMES = {"kl_beta": "beta", "group_size": "num_generations"} | {name: name for name in SHARED_NAMES}
"""The field of GRPOConfig for each of the recipe's params."""


class StepTimer(transformers.TrainerCallback):  # type: ignore[misc]
    """Records the duration of each step, including its rollouts."""

    def __init__(self) -> None:
        self.seconds = list[float]()
        self._began = 0.0

    def on_step_begin(self, *args: object, **kwargs: object) -> None:
        """Start the clock."""
        self._began = time.perf_counter()

    def on_step_end(self, *args: object, **kwargs: object) -> None:
        """Stop the clock."""
        self.seconds.append(time.perf_counter() - self._began)


def run_trainer(trainer: Any) -> Json:
    """Train, and evaluate if there is a validation set. Return the fields of `Training`."""
    timer = StepTimer()
    trainer.add_callback(timer)
    trainer.remove_callback(transformers.PrinterCallback)
    trainer.train()
    if trainer.eval_dataset is not None:
        trainer.evaluate()
    metrics = defaultdict(list)
    for entry in trainer.state.log_history:
        for name, value in entry.items():
            metrics[name].append(value)
    return {"seconds": timer.seconds, "metrics": metrics, "peak_bytes": read_peak_bytes()}


def split_answers(chats: list[list[Json]]) -> Any:
    """Return the chats as prompts and completions, so that the loss covers only the answers."""
    return datasets.Dataset.from_list([{"prompt": chat[:-1], "completion": chat[-1:]} for chat in chats])


def finetune_chats(model: str, path: str, lora: Json, settings: Json) -> Json:
    """Fine-tune on a JSON file's `train` and `validation` chats, and save the merged model in the working directory."""
    chats = json.loads(Path(path).read_bytes())
    trainer = trl.SFTTrainer(
        transformers.AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32),
        trl.SFTConfig("trainer", **SETTINGS | settings),
        train_dataset=split_answers(chats["train"]),
        eval_dataset=split_answers(chats["validation"]),
        processing_class=transformers.AutoTokenizer.from_pretrained(model),
        peft_config=peft.LoraConfig(**lora),
    )
    result = run_trainer(trainer)
    trainer.model.merge_and_unload().save_pretrained("merged")
    trainer.processing_class.save_pretrained("merged")
    return result


def train_document(params: Json, steps: int) -> Json:
    """Train with the recipe's params on the one document in their token file."""
    ids = np.load(params["data"]).tolist()
    settings = {"max_steps": steps, "per_device_train_batch_size": 1, "max_length": len(ids)}
    settings |= {name: params[name] for name in ("learning_rate", "weight_decay")}
    settings |= {"lr_scheduler_type": params["schedule"], "max_grad_norm": params["clip_norm"]}
    unused = Tokenizer(models.WordLevel({"<end>": 0}, "<end>"))  # SFTTrainer requires a tokenizer
    trainer = trl.SFTTrainer(
        load_model(params["model"], params["lora"]),
        trl.SFTConfig("trainer", **SETTINGS | settings),
        train_dataset=datasets.Dataset.from_dict({"input_ids": [ids]}),
        processing_class=transformers.PreTrainedTokenizerFast(tokenizer_object=unused, eos_token="<end>"),
    )
    return run_trainer(trainer)


def read_prompts(path: str) -> Any:
    """Read JSON Lines. Hashing the table fails with dill 0.4.1."""
    rows = [json.loads(line) for line in Path(path).read_text(encoding="utf-8").splitlines()]
    return datasets.Dataset(Table.from_pylist(rows), fingerprint=Path(path).stem)


def create_grpo_trainer(params: Json, settings: Json) -> Any:
    """Return the trainer for the recipe's params, and further fields of GRPOConfig."""
    converted = {theirs: params[ours] for ours, theirs in GRPO_NAMES.items() if ours in params}
    converted["reward_weights"] = [*map(float, params.get("reward_weights", ()))] or None
    rewards = [reward.split(":") for reward in params["reward"]]
    tokenizer = transformers.PreTrainedTokenizerFast.from_pretrained(params["model"])
    tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
    return trl.GRPOTrainer(
        load_model(params["model"], params.get("lora", 0), params.get("lora_targets")),
        [runpy.run_path(file)[function] for file, function in rewards],
        trl.GRPOConfig("trainer", pad_to_multiple_of=None, **SETTINGS | converted | settings),
        train_dataset=read_prompts(params["data"]),
        eval_dataset=read_prompts(params["validation_data"]) if "validation_data" in params else None,
        processing_class=tokenizer,
    )


def train_grpo(params: Json, settings: Json) -> Json:
    """Train with GRPO."""
    return run_trainer(create_grpo_trainer(params, settings))


if __name__ == "__main__":
    serve_calls(save_random_model, finetune_chats, train_document, train_grpo)
