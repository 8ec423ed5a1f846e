"""Fields that keep text out of the loss: the supported flags, and a test by name for flags of other tools."""

import re
from collections.abc import Collection, Mapping
from typing import Any

from workers.text.readers.record import METADATA, Record, find_field

FLAGS = ("weight", "train", "loss", "training", "loss_weight", "loss_scale")
"""The flags of OpenAI, axolotl, ms-swift and LLaMA-Factory. They are supported with the values 0 and 1."""
VERL_FLAG = "loss_mask"
"""A flag of a message, unless it contradicts another. As a field of the record, it is a list."""
NEGATIVE_FLAGS = ("masked", "ignore", "skip", "exclude")
FLAG_WORD = re.compile(r"(un|no)?(train(ing|ed|able)?|loss|mask(s|ed)?)|weights?|learn|ignored?|skip(ped)?|excluded?")
WORD = re.compile("[A-Z]?[a-z]+|[A-Z]+")
QUALIFIERS = frozenset(
    """a all answer answers assistant be completion completions data detail details do dont eos example for from in
    include included input inputs is it item keep label labels last message messages never no not of on only output
    outputs per prompt record response responses role roles row sample samples scale scales should t the this to token
    tokens turn turns use used user with""".split()  # noqa: SIM905 - a list would take one line per word
)
"""The words that may surround a flag word in a flag's name, as in do_not_train or sample_weight."""
SWITCHES = ("true", "false", "f", "yes", "y", "n", "off", "none", "first", "final", "是", "否")
"""With QUALIFIERS, the words with which a flag's value can start."""
FIRST_WORD = re.compile(r"""[\[{\s"']*((?:\d[\d.]*(?![eE][-+]?\d))?[^\W\d_]+)""")
"""The word with which a value starts, such as Nano or 8B. A number has none."""
HARMLESS = ("special_tokens_mask", "prefix", "ipython")


def read_flags(record: Record, field: str, item: Mapping[str, Any], known: Collection[str]) -> bool:
    """Return whether an answer or a part of one is trained on. Fields that are not `known` are added to `record`."""
    flags = [name for name in FLAGS if item.get(name) in (0, 1)]
    mask = item.get(VERL_FLAG)
    if mask in (0, 1) and not record.is_legacy and all(item[name] == mask for name in flags):
        flags.append(VERL_FLAG)
    for name in _list_other_fields(item, {*known, *flags}):
        is_flag = _may_be_flag(name, item[name]) or (item[name] is False and name not in (*NEGATIVE_FLAGS, *HARMLESS))
        unused = record.flags if is_flag else record.ignored
        unused[f"{field}.{name}"] = item[name]
    return all(item[name] for name in flags)


def collect_unused_fields(record: Record) -> None:
    """Add the top-level fields that no parser has read to the record's `flags` or `ignored`."""
    for name in _list_other_fields(record, record.used):
        unused = record.flags if _may_be_flag(name, record[name]) else record.ignored
        unused[name] = record[name]


def list_likely_flags(record: Record) -> list[str]:
    """Return the possible flags that are refused: those in a message, and those that mention nothing but training.

    Others usually describe the record: in_gsm8k_train, molecular_weight, or used_in_training with a model's name.
    """
    return [path for path in record.flags if "." in path or _is_only_about_training(record, path)]


def _is_only_about_training(record: Record, name: str) -> bool:
    words = WORD.findall(name)
    value = FIRST_WORD.match(str(record.flags[name]))
    may_be_text = not record.is_legacy and name.strip().lower() not in FLAGS
    if value and may_be_text and value[1].lower() not in SWITCHES:
        words.append(value[1])
    return all(word in QUALIFIERS or FLAG_WORD.fullmatch(word) for word in map(str.lower, words))


def _list_other_fields(item: Mapping[str, Any], known: Collection[str]) -> list[str]:
    return [
        name for name in item if name not in known and find_field(item, (name,)) and not METADATA.fullmatch(str(name))
    ]


def _may_be_flag(name: object, value: object) -> bool:
    """Return whether a field's name suggests a loss flag, unless its value clearly keeps the text."""
    normalized = str(name).strip().lower()
    text = str(value).strip().lower()  # a table has only strings
    if normalized in FLAGS:
        keeps_text = text in ("1", "1.0", "true")
    else:
        keeps_text = normalized in NEGATIVE_FLAGS and text in ("0", "0.0", "false")
    if keeps_text or normalized in HARMLESS:
        return False
    return any(FLAG_WORD.fullmatch(word.lower()) for word in WORD.findall(str(name)))
