"""Generates dpo.json: the losses of TRL's DPOTrainer in full-batch training, and its evaluation on the same pairs.

Install trl==1.20.0 into .venv-torch, and run `.venv-torch/bin/python -m tests.numerics.finetune.generate_dpo`.
"""

import json
from pathlib import Path
from tempfile import TemporaryDirectory

import torch
from datasets import Dataset
from pyarrow import Table
from transformers import PreTrainedTokenizerFast
from trl import DPOConfig, DPOTrainer

from benchmarks.peers.finetune_reference import load_model
from tests.numerics.finetune.preferences import CASES, FOLDER, PARAMS, STEPS, list_pairs, write_model
from tests.numerics.finetune.reference_published import create_optimizer

METRICS = {"eval_loss": "eval_loss", "eval_accuracy": "eval_rewards/accuracies", "eval_margin": "eval_rewards/margins"}

torch.set_num_threads(1)
results = {}
pairs = Dataset(Table.from_pylist(list_pairs()), fingerprint="pairs")  # hashing fails with dill 0.4.1
for name, rank in CASES:
    with TemporaryDirectory() as scratch:
        folder = write_model(name, Path(scratch))
        model = load_model(folder, rank, "all-linear")
        config = DPOConfig(
            output_dir=scratch,
            beta=PARAMS["dpo_beta"],
            max_steps=STEPS,
            logging_steps=1,
            max_grad_norm=1.0,
            per_device_train_batch_size=len(pairs),
            per_device_eval_batch_size=len(pairs),
            use_cpu=True,
            bf16=False,
            gradient_checkpointing=False,
            save_strategy="no",
            report_to=[],
        )
        trainer = DPOTrainer(
            model,
            None if rank else load_model(folder),
            args=config,
            train_dataset=pairs,
            eval_dataset=pairs,
            processing_class=PreTrainedTokenizerFast.from_pretrained(folder, pad_token="</s>"),
            optimizers=create_optimizer(model, PARAMS, STEPS),
        )
        trainer.train()
        losses = [row["loss"] for row in trainer.state.log_history if "loss" in row]
        evaluation = trainer.evaluate()
        results[name] = {"losses": losses, "evaluation": {ours: evaluation[key] for ours, key in METRICS.items()}}
(FOLDER / "dpo.json").write_text(json.dumps(results, indent=2) + "\n")
