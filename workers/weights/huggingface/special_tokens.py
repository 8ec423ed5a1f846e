"""Alignment of a tokenizer's BOS and EOS with the config.json of a model that was trained from scratch.

transformers' `generate` stops at the ids in config.json, but chat templates and llama.cpp's converter use the
tokenizer's `eos_token`. A chat model's tokenizer names the end of a turn there, which pretraining never shows.
"""

import codecs
from collections.abc import Mapping
from typing import Any, TypeVar

import msgspec

from workers.common.messages.reason import Json
from workers.weights.huggingface.metadata import encode_json

T = TypeVar("T")
CONFIG_FILES = ("tokenizer_config.json", "special_tokens_map.json")


class AddedToken(msgspec.Struct, frozen=True):
    """An entry of `added_tokens` in tokenizer.json."""

    id: int
    content: str


class TokenizerFile(msgspec.Struct, frozen=True):
    """The part of tokenizer.json that is read here."""

    added_tokens: tuple[AddedToken, ...] = ()


def align_special_tokens(files: Mapping[str, bytes], config: Json) -> dict[str, bytes]:
    """Return the tokenizer's files that change to name the model's EOS, and its BOS if they name none."""
    try:
        configs = {name: _decode(files[name], Json) for name in CONFIG_FILES if name in files}
        added = _list_added_tokens(files, configs.get(CONFIG_FILES[0], {}))
    except msgspec.DecodeError:  # a program may declare any files, and they must not prevent the export of its weights
        return {}
    changes = {}
    for name in ("bos_token", "eos_token"):
        ids = config.get(f"{name}_id")
        listed = ids if isinstance(ids, list) else [ids]
        # Naming an ordinary token would make it special, and change the tokens of texts.
        wanted = [added[each] for each in listed if isinstance(each, int) and each in added]
        named = [_get_content(each[name]) for each in configs.values() if each.get(name)]
        may_stay = named and (name == "bos_token" or all(token in wanted for token in named))
        if wanted and not may_stay:
            changes[name] = wanted[0]
    return {name: encode_json(content | changes) for name, content in configs.items() if changes}


def _list_added_tokens(files: Mapping[str, bytes], config: Json) -> dict[int, Any]:
    """Return the text of each added token by its id. Some are only in tokenizer_config.json."""
    tokenizer = _decode(files.get("tokenizer.json", b"{}"), TokenizerFile)
    listed = msgspec.convert(config.get("added_tokens_decoder") or {}, dict[int, Json], str_keys=True)
    own = {token.id: token.content for token in tokenizer.added_tokens}
    return {number: _get_content(token) for number, token in listed.items()} | own


def _get_content(token: Any) -> Any:
    return token.get("content") if isinstance(token, dict) else token


def _decode(data: bytes, kind: type[T]) -> T:
    return msgspec.json.decode(data.removeprefix(codecs.BOM_UTF8), type=kind)
