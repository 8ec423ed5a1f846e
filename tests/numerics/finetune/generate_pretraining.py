"""Generates pretraining.json: run `.venv-torch/bin/python -m tests.numerics.finetune.generate_pretraining`.

It holds transformers' losses on consecutive sequences of the tokens, and a summary of its initial weights. The
load-balancing loss is megatron-core's, which `call_megatron` in tests/support/datasets/megatron_files.py installs.
"""

import json

import numpy as np
import torch
from transformers import AutoConfig, AutoModelForCausalLM

from benchmarks.peers.finetune_reference import load_model
from tests.numerics.finetune import pretraining
from tests.numerics.finetune.megatron_experts import sum_balancing_losses
from tests.numerics.finetune.pretrain_reference import compute_cross_entropy, train_model
from tests.numerics.finetune.pretraining import BATCH, END_TOKEN, FOLDER, LENGTH, SCHEDULE


def record_losses(name, params):
    windows = np.lib.stride_tricks.sliding_window_view(pretraining.draw_tokens().astype(int), LENGTH + 1)[::LENGTH]
    if "moe" in name:  # its vision encoder is not loaded
        model = AutoModelForCausalLM.from_pretrained(FOLDER / name, dtype=torch.float32, experts_implementation="eager")
    else:
        model = load_model(FOLDER / name, params.get("lora", 0), "all-linear")
    end_token = END_TOKEN if params.get("mask_documents", True) else None
    batches = windows.reshape(-1, BATCH, LENGTH + 1).copy()
    return train_model(model, batches, end_token, SCHEDULE, params.get("z_loss", 0))


def record_initial_weights(name):
    config = AutoConfig.for_model(**pretraining.read_enlarged_config(name)).get_text_config()
    model = AutoModelForCausalLM.from_config(config, dtype=torch.float32)
    return pretraining.summarize_weights({key: value.detach().numpy() for key, value in model.named_parameters()})


def record_balancing(case):
    logits = torch.tensor(pretraining.draw_router_logits(case), requires_grad=True)
    loss = sum_balancing_losses(logits, pretraining.ROUTINGS[case][3], pretraining.COEFFICIENT)
    loss.backward()
    return loss.item(), [float(f"{each:.6g}") for each in logits.grad.ravel().tolist()]


def record_z_loss():
    """Return the summed cross-entropy of an output head, and the gradients of the hidden states and the table."""
    hidden, table, labels = map(torch.tensor, pretraining.draw_head_inputs())
    inputs = hidden.requires_grad_(), table.requires_grad_()
    is_counted = labels >= 0
    loss = compute_cross_entropy((hidden @ table.T)[is_counted], labels[is_counted], pretraining.Z_LOSS)
    total = loss * is_counted.sum()
    return [each.detach().double().numpy().round(6).tolist() for each in (total, *torch.autograd.grad(total, inputs))]


torch.set_num_threads(1)
torch.manual_seed(0)
rows = {f"losses/{case}": record_losses(*each) for case, each in pretraining.CASES.items()}
rows |= {f"weights/{name}": record_initial_weights(name) for name in pretraining.FAMILIES}
rows |= {f"balancing/{case}": record_balancing(case) for case in pretraining.ROUTINGS}
rows["z-loss"] = record_z_loss()
lines = ",\n".join(f"{json.dumps(key)}: {json.dumps(value)}" for key, value in rows.items())
(FOLDER / "pretraining.json").write_text(f"{{\n{lines}\n}}\n")
