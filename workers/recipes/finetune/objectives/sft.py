"""Supervised fine-tuning: cross-entropy over the answers of conversations, or over all tokens of plain text."""

import math
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from ..components import create_loss, select_data_options
from ..settings import Params
from .joining import Joiner
from .objective import Model, Objective

if TYPE_CHECKING:
    from muster import Context

MIN_PACKED_STEPS = 100
"""By default, data is packed only if an epoch then has about this many steps."""
MIN_PADDED_LENGTH = 64
MIN_CLOSE_LENGTH = 32


class Supervised(Objective):
    """Next-token prediction. Documents are packed, or padded to a few lengths, each of which is compiled once."""

    def select_text_options(self, vocab_size: int, batch: int) -> dict[str, Any]:
        """Read the standard schemas, and pack them unless the data is small."""
        pack = self.params.pack
        packing = {"pack": pack is not False, "min_packed_samples": 0 if pack else MIN_PACKED_STEPS * batch}
        if self.params.pack_length:
            packing |= {"pack_length": self.params.pack_length, "packs_per_step": batch}
        return select_data_options(self.params, vocab_size) | packing

    def create_training(self, ctx: "Context", data: Any, model: Model) -> dict[str, Any]:
        """Minimize the mean cross-entropy of the trained tokens."""
        batches, lengths = self._describe_batches(ctx, data)
        return batches | {
            "loss": create_loss(ctx, self.params, model.head, lengths),
            "network": model.create_network(lengths),
            "evaluate": ctx.Evaluation(data.validation) if data.validation else None,
        }

    def _describe_batches(self, ctx: "Context", data: Any) -> tuple[dict[str, Any], Sequence[int]]:
        """Return the arguments of `ctx.Program` that form micro-batches, and the lengths of their sequences."""
        lengths = [data.counts.length]
        if self.params.padding_free and ctx._joinable_samples:
            joiner = Joiner(data.train, list_close_lengths(data.counts.length), ctx._joinable_samples)
            collating = {"collate": joiner, "largest_sample": joiner.largest_sample}
            return describe_batches(data, lengths) | collating, joiner.lengths
        if self.params.pack is None:
            lengths = list_padded_lengths(self.params, data.counts)
        return describe_batches(data, lengths), lengths


def describe_batches(data: Any, lengths: Sequence[int]) -> dict[str, Any]:
    """Return the arguments of `ctx.Program` for micro-batches that are padded to one of `lengths`."""
    batches = {"dataset": data.train, "count_tokens": count_tokens}
    if len(lengths) == 1:
        return batches
    ends = [sample[1].max() for sample in data.train]
    batches["collate"] = partial(trim_padding, lengths)
    has_one_length = not any(min(ends) < each <= max(ends) for each in lengths)  # which needs less memory
    return batches if has_one_length else batches | {"largest_sample": ends.index(max(ends))}


def count_tokens(ids: Any, positions: Any, labels: Any) -> int:
    """Count the tokens that are not padding. Position 1 occurs once in each document, and stands for its start too."""
    return int((positions > 0).sum() + (positions == 1).sum())


def list_padded_lengths(params: Params, counts: Any, sequences: int = 1) -> list[int]:
    """Return the lengths of micro-batches. If small data is not packed, one long record must not slow down the rest."""
    lengths = [counts.length]
    is_unpacked = counts.train_samples + counts.validation_samples == counts.documents
    if is_unpacked and params.kernels:
        return list_close_lengths(counts.length)
    is_mostly_padding = 2 * counts.tokens < counts.documents * sequences * counts.length
    if is_unpacked and is_mostly_padding:
        while (half := 8 * math.ceil(lengths[0] / 16)) >= MIN_PADDED_LENGTH:  # rounded up to a multiple of 8
            lengths.insert(0, half)
    return lengths


def list_close_lengths(longest: int) -> list[int]:
    """Return eight lengths per doubling, for layers that are not compiled. MindSpore caches kernels for each shape."""
    lengths = [MIN_CLOSE_LENGTH]
    while lengths[-1] < longest:
        lengths.append(lengths[-1] + (1 << lengths[-1].bit_length() >> 4))
    return [*lengths[:-1], longest]


def trim_padding(lengths: Sequence[int], samples: Sequence[Any]) -> tuple[Any, ...]:
    """Stack samples of one document each, and cut them to the first of `lengths` that holds all."""
    import numpy as np  # the light client has no NumPy

    ids, positions, labels = map(np.stack, zip(*samples, strict=True))
    length = next(each for each in lengths if each > positions.max())
    return ids[..., :length], positions[..., :length], labels[..., :length]


OBJECTIVE = Supervised
