"""Reference pretraining with transformers, for generate_pretraining.py.

It gets only tokens. With document masking, each document runs separately, so no mask or position is Muster's.
"""

from typing import Any

import numpy as np
import torch
from torch import nn
from transformers import get_wsd_schedule

from tests.numerics.finetune.megatron_experts import sum_balancing_losses

Json = dict[str, Any]
BETAS = 0.9, 0.95
WEIGHT_DECAY = 0.1
CLIP_NORM = 1.0


def compute_cross_entropy(logits: torch.Tensor, labels: torch.Tensor, z_loss: float) -> torch.Tensor:
    """Return the mean cross-entropy. As in OLMo-core, the z-loss is trained on, but not reported with it."""
    penalty = z_loss * logits.logsumexp(1).square().mean()
    return nn.functional.cross_entropy(logits, labels) + (penalty - penalty.detach())


def compute_loss(model: nn.Module, tokens: torch.Tensor, end_token: int | None, z_loss: float) -> torch.Tensor:
    """Return the mean loss of a sequence, which has one more token than the model sees, and is one micro-batch.

    As in Megatron-LM, the load-balancing loss adds only to its gradient.
    """
    ids = tokens[:-1]
    starts = [index + 1 for index, token in enumerate(ids[:-1].tolist()) if token == end_token]
    config = model.config.get_text_config()
    routing = {"output_router_logits": True} if hasattr(config, "router_aux_loss_coef") else {}
    outputs = [model(document[None], use_cache=False, **routing) for document in ids.tensor_split(starts)]
    loss = compute_cross_entropy(torch.cat([each.logits[0] for each in outputs]), tokens[1:], z_loss)
    if not routing:
        return loss
    layers = map(torch.cat, zip(*(each.router_logits for each in outputs), strict=True))
    penalty = sum_balancing_losses(layers, config.num_experts_per_tok, config.router_aux_loss_coef)
    return loss + (penalty - penalty.detach())


def train_model(model: nn.Module, batches: Any, end_token: int | None, schedule: Json, z_loss: float) -> list[float]:
    """Return each step's loss. `schedule` has `learning_rate`, and `steps`, `warmup` and `cooldown` in steps."""
    model.get_input_embeddings().padding_idx = None  # as in Megatron-LM, every token's embedding is trained
    trained = [item for item in model.train().parameters() if item.requires_grad]
    groups = [{"params": [item for item in trained if item.ndim > 1], "weight_decay": WEIGHT_DECAY}]
    groups += [{"params": [item for item in trained if item.ndim == 1], "weight_decay": 0}]
    optimizer = torch.optim.AdamW(groups, schedule["learning_rate"], BETAS)
    rates = get_wsd_schedule(optimizer, schedule["warmup"], schedule["cooldown"], schedule["steps"])
    losses = []
    for batch in torch.from_numpy(np.asarray(batches)).long():
        losses.append(0.0)
        for tokens in batch:
            loss = compute_loss(model, tokens, end_token, z_loss) / len(batch)
            loss.backward()
            losses[-1] += loss.item()
        nn.utils.clip_grad_norm_(trained, CLIP_NORM)
        optimizer.step()
        rates.step()
        optimizer.zero_grad()
    return losses
