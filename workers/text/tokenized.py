"""Reading of tokenized records: their loss masks, their padding, and the documents of a packed row.

Packed rows are split, and packed again. Truncation, the validation split and the attention mask then need no second
kind of sample. LLaMA-Factory's rows are split without `neat_packing` too, because their positions restart.
"""

from typing import Any

import numpy as np

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.numerics.state import Array
from workers.text.readers.record import Record, find_field
from workers.text.schemas import deserialize, parse_list
from workers.text.tokenizer import Tokens, unmask

IGNORE_INDEX = -100
LOSS_MASKS = ("completion_mask", "assistant_masks", "loss_mask")
LOSS_WEIGHTS = ("loss_weights", "loss_scale")
"""The token weights of LLaMA-Factory and ms-swift, which are supported if each is 0 or 1."""
TOKEN_FIELDS = (*LOSS_MASKS, *LOSS_WEIGHTS, "attention_mask", "position_ids", "seq_lengths")


def read_documents(record: Record, vocab_size: int | None) -> list[Tokens]:
    """Return the documents of a record with `input_ids`, without padding. Its labels are not shifted."""
    if not record.is_legacy:
        _normalize_names(record)
    tokens = _apply_loss_masks(record, check_ids(record, _read_integers(record, "input_ids"), vocab_size))
    mask = np.ones(len(tokens), np.int64)
    if find_field(record, ("attention_mask",)):
        mask = _read_integers(record, "attention_mask", len(tokens))
    _note_shifted_mask(record, tokens[mask != 0])
    if len(np.unique(unmask(tokens[mask == 0]))) > 1:  # such as the first document of a mask that is numbered from 0
        record.warnings.append("text_mask_removes_text")
    if record.is_legacy:
        if _may_be_packed(record, tokens, mask):
            record.warnings.append("text_rows_not_split")
        return [tokens[mask != 0]]
    documents = _split_row(record, tokens, mask)
    if len(documents) > 1:
        record.is_packed = True
        record.warnings.append("text_rows_split")
    return documents


def check_ids(record: Record, ids: Any, vocab_size: int | None) -> Tokens:
    """Return token ids as int32. Raise ProgramError if one is outside the vocabulary."""
    size = vocab_size or 2**31
    invalid = ids[(ids < 0) | (ids >= size)]
    if len(invalid):
        raise ProgramError(Reason.of("text_token_id", where=record.location, value=invalid[0], limit=size - 1))
    return np.asarray(ids, np.int32)


def _normalize_names(record: Record) -> None:
    """Ignore the case of TOKEN_FIELDS. The file readers must not, since reward functions get columns by name."""
    for name in list(record):
        standard = name.strip().lower()
        if standard in TOKEN_FIELDS and standard not in record:
            record[standard] = record.pop(name)


def _apply_loss_masks(record: Record, ids: Tokens) -> Tokens:
    trained = np.ones(len(ids), bool)
    if _has_mask(record, "labels"):
        labels = _read_integers(record, "labels", len(ids))
        trained = labels != IGNORE_INDEX
        for index in np.flatnonzero(trained & (labels != ids))[:1]:
            raise ProgramError(Reason.of("text_labels", where=record.location, index=index, value=labels[index]))
    masks = [_read_integers(record, name, len(ids)) for name in _list_masks(record)]
    for mask in masks:
        trained &= mask != 0
    if any(((mask < 0) | (mask > 1)).any() for mask in masks):
        record.warnings.append("text_mask_values")
    return np.where(trained, ids, ~ids)


def _list_masks(record: Record) -> list[str]:
    """Return the loss masks, and the weights that are one. Other weights remain unsupported flags."""
    weights = {} if record.is_legacy else {name: deserialize(record.get(name)) for name in LOSS_WEIGHTS}
    binary = [name for name, values in weights.items() if isinstance(values, list) and all(x in (0, 1) for x in values)]
    return [name for name in (*LOSS_MASKS, *binary) if _has_mask(record, name)]


def _has_mask(record: Record, name: str) -> bool:
    """An empty list has the wrong length. If it counted as absent, every token would be trained on."""
    return bool(find_field(record, (name,))) or (record.get(name) == [] and not record.is_legacy)


def _note_shifted_mask(record: Record, tokens: Tokens) -> None:
    """Count a `loss_mask` that ends one token early, as one does that marks the tokens that predict the answer."""
    is_trained = (tokens[-2:] >= 0).tolist()
    if "loss_mask" in record.used and is_trained == [True, False]:
        record.warnings.append("text_mask_shifted")


def _may_be_packed(record: Record, tokens: Tokens, mask: Array) -> bool:
    """Return whether a row has several documents, or invalid boundaries, which release 0.6.0 accepted."""
    try:
        return len(_split_row(record, tokens, mask)) > 1
    except ProgramError:
        return True


def _split_row(record: Record, tokens: Tokens, mask: Array) -> list[Tokens]:
    """Split a row where its columns start a document. Raise ProgramError if they disagree."""
    kept = np.flatnonzero(mask)
    starts: dict[str, Array] = {}  # by column, whether each kept token after the first starts a document
    if find_field(record, ("seq_lengths",)):
        ends = _read_ends(record, len(tokens), needed=kept[tokens[kept] >= 0])
        kept = kept[kept < ends[-1]]
        starts["seq_lengths"] = np.diff(np.searchsorted(ends, kept, "right")) != 0
    if (mask > 1).any():
        starts["attention_mask"] = _find_mask_starts(record, mask, kept)
    if find_field(record, ("position_ids",)):
        positions = _read_integers(record, "position_ids", len(tokens))
        starts["position_ids"] = _find_position_starts(record, positions, kept, must_restart=not starts)
    if not starts:
        return [tokens[kept]]
    _compare_starts(record, starts, kept, tokens)
    documents = np.split(tokens[kept], np.flatnonzero(next(iter(starts.values()))) + 1)
    # LLaMA-Factory gives each padding token the position 0, and can leave its attention mask at 1.
    return [each for each in documents if len(each) != 1 or each[0] >= 0] or documents[:1]


def _read_ends(record: Record, count: int, needed: Array) -> Array:
    """Return the end of each document in `seq_lengths`. They must cover the `needed` tokens; the rest is padding."""
    lengths = _read_integers(record, "seq_lengths")
    if not len(lengths) or (lengths < 0).any():
        raise record.reject("seq_lengths", lengths.tolist(), Reason.of("text_expects_lengths"))
    total = sum(lengths.tolist())
    if total > count or (needed >= total).any():
        raise ProgramError(Reason.of("text_lengths_sum", where=record.location, total=total, count=count))
    return np.cumsum(lengths)


def _find_mask_starts(record: Record, mask: Array, kept: Array) -> Array:
    steps = np.diff(mask[kept])
    for index in kept[1:][steps < 0][:1]:
        raise ProgramError(Reason.of("text_mask_order", where=record.location, index=index, value=mask[index]))
    return steps > 0


def _find_position_starts(record: Record, positions: Array, kept: Array, *, must_restart: bool) -> Array:
    """Return where the positions stop counting up. They may count the masked tokens or not.

    Beside another column, a document need not start at 0: TRL's `bfd_split` cuts the positions with the tokens.
    """
    steps = np.diff(positions[kept])
    starts: Array = (steps != 1) & (steps != np.diff(kept))
    jumps = kept[1:][starts & (positions[kept[1:]] != 0)]
    if must_restart and len(jumps):
        index = jumps[0]
        raise ProgramError(Reason.of("text_position_jump", where=record.location, index=index, value=positions[index]))
    return starts


def _compare_starts(record: Record, starts: dict[str, Array], kept: Array, tokens: Tokens) -> None:
    """Raise ProgramError if two columns differ up to the last trained token. Writers mark padding in many ways."""
    last = np.flatnonzero(tokens[kept] >= 0).max(initial=0)
    first, *others = starts
    for other in others:
        for place in np.flatnonzero(starts[first][:last] != starts[other][:last])[:1]:
            names = {"first": first, "second": other, "index": kept[place + 1]}
            raise ProgramError(Reason.of("text_boundaries_differ", where=record.location, **names))


def _read_integers(record: Record, name: str, count: int | None = None) -> Array:
    values = parse_list(record, name, record.require(name))
    count = len(values) if count is None else count
    if name in LOSS_MASKS + LOSS_WEIGHTS and not record.is_legacy:  # factors of the loss are often floats
        values = [int(value) if value in (0, 1) else value for value in values]
    if name == "labels" and not record.is_legacy:  # DuckDB can write them as floats
        values = [int(value) if isinstance(value, float) and value.is_integer() else value for value in values]
    if len(values) != count or not all(isinstance(value, int) and abs(value) < 2**63 for value in values):
        raise record.reject(name, values, Reason.of("text_expects_integers", count=count))
    return np.array(values, np.int64)
