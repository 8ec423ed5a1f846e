"""Baseline LoRA fine-tuning with TRL's SFTTrainer, in fp32 on one thread.

Launched by torch_run. With --config, it only saves a Qwen3 with generated weights to the model folder.
"""

import argparse
import json
import re
import time
from pathlib import Path

import datasets
import numpy as np
import peft
import torch
import transformers
import trl
from tokenizers import Tokenizer, models


class StepTimer(transformers.TrainerCallback):
    """Records the duration of each step."""

    def __init__(self) -> None:
        self.seconds = list[float]()
        self._began = 0.0

    def on_step_begin(self, *args: object, **kwargs: object) -> None:
        """Start the clock."""
        self._began = time.perf_counter()

    def on_step_end(self, *args: object, **kwargs: object) -> None:
        """Stop the clock."""
        self.seconds.append(time.perf_counter() - self._began)


def parse_options() -> argparse.Namespace:
    """Parse the command line. torch_run's options for several ranks are ignored."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", required=True)
    parser.add_argument("--config", type=json.loads, help="the fields of Qwen3Config")
    parser.add_argument("--tokens", help="the token ids of the only sample")
    parser.add_argument("--lora", type=int)
    parser.add_argument("--settings", type=json.loads, help="fields of SFTConfig")
    parser.add_argument("--out", type=Path, required=True)
    return parser.parse_known_args()[0]


def train(options: argparse.Namespace) -> dict[str, object]:
    """Return the losses, the step times and the peak RSS."""
    ids = np.load(options.tokens).tolist()
    timer = StepTimer()
    settings = {"per_device_train_batch_size": 1, "max_length": len(ids), "use_cpu": True, "bf16": False}
    settings |= {"save_strategy": "no", "logging_steps": 1, "report_to": []}
    unused = Tokenizer(models.WordLevel({"<end>": 0}, "<end>"))  # SFTTrainer requires a tokenizer
    trainer = trl.SFTTrainer(
        transformers.AutoModelForCausalLM.from_pretrained(options.model, dtype=torch.float32),
        trl.SFTConfig("trainer", **settings | options.settings),
        train_dataset=datasets.Dataset.from_dict({"input_ids": [ids]}),
        processing_class=transformers.PreTrainedTokenizerFast(tokenizer_object=unused, eos_token="<end>"),
        peft_config=peft.LoraConfig(r=options.lora, lora_alpha=2 * options.lora, target_modules=["q_proj", "v_proj"]),
        callbacks=[timer],
    )
    trainer.train()
    peak = 1024 * int(re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[0])
    losses = [float(entry["loss"]) for entry in trainer.state.log_history if "loss" in entry]
    return {"trl": trl.__version__, "losses": losses, "seconds": timer.seconds, "peak": peak}


def main() -> None:
    """Save the model, or train it."""
    options = parse_options()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # as Muster does
    torch.manual_seed(0)
    if options.config:
        model = transformers.Qwen3ForCausalLM(transformers.Qwen3Config(**options.config))
        model.to(torch.bfloat16).save_pretrained(options.model)
    options.out.write_text(json.dumps({} if options.config else train(options)), encoding="utf-8")


if __name__ == "__main__":
    main()
