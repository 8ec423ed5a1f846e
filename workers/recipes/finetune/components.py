"""The optimizer, the loss and the options of the dataset, as the job's `params` determine them."""

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any

from .option_groups.data import parse_renames
from .options import drop_nulls
from .settings import Params

if TYPE_CHECKING:
    from muster import Context

LOSS_CHUNK_SIZE = 2048
MAX_WHOLE_LENGTH = 256
MAX_WHOLE_LOGITS = 1 << 25
"""The logits of a short sequence are chunked too if it exceeds both this and MAX_WHOLE_LENGTH."""
MAX_UPCAST_HEAD = 1 << 24
"""With LoRA, the logits of a frozen head with more elements are chunked too, so that it can stay in 16 bits."""


def create_optimizer(ctx: "Context", params: Params, parameters: Sequence[Any]) -> Any:
    """Return AdamW. As in transformers' Trainer, biases and norms have no weight decay."""
    groups = [
        {"params": [item for item in parameters if item.ndim > 1], "weight_decay": params.weight_decay},
        {"params": [item for item in parameters if item.ndim == 1], "weight_decay": 0.0},
    ]
    rates = ctx.lr_schedule(**select_schedule_options(params))
    return ctx.AdamW([group for group in groups if group["params"]], rates, (params.adam_beta1, params.adam_beta2))


def select_schedule_options(params: Params) -> dict[str, Any]:
    """Return the arguments of `ctx.lr_schedule`."""
    options = {"peak": params.learning_rate, "warmup": params.warmup, "decay": params.schedule}
    options["floor"] = params.min_learning_rate
    if params.cooldown or params.decay_steps:  # nodes of 0.3.0 refuse these
        options |= {"cooldown": params.cooldown, "decay_steps": params.decay_steps}
    if params.cooldown_floor is not None:  # nodes of 0.4.0 refuse it
        options["cooldown_floor"] = params.cooldown_floor
    return options | ({"steps": params.schedule_steps} if params.schedule_steps else {})


def is_long_context(params: Params, lengths: Iterable[int]) -> bool:
    """Return whether attention and logits are computed in tiles. Short sequences are faster as whole graphs."""
    return max(lengths) > params.blockwise_above


def create_loss(
    ctx: "Context", params: Params, head: Sequence[Any], lengths: Sequence[int], reduction: str = "sum"
) -> Any:
    """Return the output head and its cross-entropy, for sequences that are padded to `lengths`."""
    vocab_size = sum(part.shape[0] for part in head)
    is_large = max(lengths) > max(MAX_WHOLE_LENGTH, MAX_WHOLE_LOGITS // vocab_size)
    is_frozen = params.uses_lora and not params.lora_head and not params.add_tokens
    is_large |= is_frozen and sum(part.size for part in head) > MAX_UPCAST_HEAD
    chunk_size = LOSS_CHUNK_SIZE if is_large or is_long_context(params, lengths) else None
    z_loss: dict[str, Any] = {"z_loss": params.z_loss} if params.z_loss else {}  # nodes of 0.4.0 refuse it
    return ctx.VocabCrossEntropy(head, reduction=reduction, chunk_size=chunk_size, **z_loss)


def select_data_options(params: Params, vocab_size: int) -> dict[str, Any]:
    """Return the options of `ctx.text_dataset` that all objectives share."""
    options: dict[str, Any] = {"length": params.length, "validation": params.validation, "template": params.template}
    options["mask_empty_think"] = params.mask_empty_think
    if params.rename_columns or params.ignore_columns or params.skip_bad_records:  # nodes of 0.3.0 refuse these
        options["rename_columns"] = parse_renames(params.rename_columns)
        options["ignore_columns"] = tuple(params.ignore_columns)
        options["skip_bad_records"] = params.skip_bad_records
    options |= select_chat_settings(params)
    return {**options, "vocab_size": vocab_size, "shrink": True, "group_duplicates": True, "strict": True}


def select_chat_settings(params: Params) -> dict[str, Any]:
    """Return the arguments that the dataset and the export share, if they are set: nodes of 0.5.0 refuse them."""
    return drop_nulls({"system": params.system, "chat_template_kwargs": params.chat_template_kwargs})
