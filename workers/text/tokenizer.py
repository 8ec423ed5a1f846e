"""A Hugging Face tokenizer folder, loaded without transformers."""

import json
import re
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import takewhile
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.text.libraries import import_library
from workers.text.readers.files import reading
from workers.text.templates import find_template_files, load_templates, read_source
from workers.text.threads import OrderedPool

Tokens = NDArray[np.int32]
"""Token ids with their loss mask: a token that is not trained on is stored as `~id`, which is negative."""
SEGMENT_CHARACTERS = 1 << 16
"""Long text is tokenized in segments, because an encoding needs about 100 times the memory of its text."""
SEGMENT_ENDS = (re.compile(r".*\S\n(?=\S)", re.DOTALL), re.compile(r".*\S(?= \S)", re.DOTALL))
"""Positions that byte-level pre-tokenizers never merge across, in order of preference."""


def list_tokenizer_files(folder: Path) -> list[Path]:
    """Return the files that tokenization depends on."""
    names = ("tokenizer.json", "tokenizer_config.json", "special_tokens_map.json")
    return [*(folder / name for name in names if (folder / name).is_file()), *find_template_files(folder).values()]


def read_eos_ids(folder: Path) -> set[int]:
    """Return the ids at which a model's configuration ends generation."""
    values = [_read_config(folder / name).get("eos_token_id") for name in ("config.json", "generation_config.json")]
    return {item for value in values for item in (value if isinstance(value, list) else [value]) if type(item) is int}


def unmask(tokens: Tokens) -> Tokens:
    """Return the plain token ids."""
    return np.where(tokens < 0, ~tokens, tokens)


class Tokenizer:
    """The pipeline in tokenizer.json, with the model's special tokens and chat templates.

    Without `parses_special_tokens`, a special token's string within a text is tokenized as ordinary text.
    """

    def __init__(self, folder: Path | None, *, parses_special_tokens: bool = True) -> None:
        if folder is None or not (folder / "tokenizer.json").is_file():
            raise ProgramError(_explain_missing_tokenizer(folder))
        self._folder = folder
        path = folder / "tokenizer.json"
        library = import_library("tokenizers")
        source = read_source(path)
        if not library.__version__.startswith("0."):  # 1.0 has no character offsets
            why = f"tokenizers=={library.__version__}"
            raise ProgramError(Reason.of("text_library", package="tokenizers<1", why=why))
        with reading(path, Exception):  # the library raises no narrower type
            self._backend = library.Tokenizer.from_str(source)
        config_path = folder / "tokenizer_config.json"
        with reading(config_path, KeyError, TypeError, ValueError, AttributeError):
            config = _read_config(config_path)
            self.templates = load_templates(folder, config)
            self.special_tokens = _read_special_tokens(folder, config)
            for _, token in sorted(config.get("added_tokens_decoder", {}).items(), key=lambda item: int(item[0])):
                if self._backend.token_to_id(token["content"]) is None:
                    self._backend.add_tokens([library.AddedToken(**token)])
        self.added_tokens = {token.content: index for index, token in self._backend.get_added_tokens_decoder().items()}
        self._backend.no_padding()
        self._backend.no_truncation()
        self._backend.encode_special_tokens = not parses_special_tokens
        self.hides_special_pieces = not parses_special_tokens and isinstance(
            self._backend.model, library.models.Unigram
        )
        """Whether special tokens are removed from the model, which would otherwise find them in any text."""
        if self.hides_special_pieces:
            self._hide_special_pieces(library)
        if getattr(self._backend.model, "dropout", None):
            self._backend.model.dropout = None
        probe = self._backend.encode("a")
        self.prefix: list[int] = probe.ids[: len(list(takewhile(bool, probe.special_tokens_mask)))]
        """The BOS token, if the tokenizer adds one to plain text."""
        self._backend.post_processor = None  # it would add a second BOS, and trim whitespace from the offsets
        # Computing offsets takes up to two thirds of the time. Releases before 0.20 cannot skip it.
        self._encode_batch = getattr(self._backend, "encode_batch_fast", self._backend.encode_batch)

    def _hide_special_pieces(self, library: Any) -> None:
        """Make a Unigram model's special tokens unmatchable, as SentencePiece's control symbols are.

        They get an empty piece, which keeps all ids and scores, and thus the tokens of all other text.
        """
        named = [token for token in self.special_tokens.values() if self.find_id(token) is not None]
        self._backend.add_special_tokens([token for token in named if token not in self.added_tokens])
        added = self._backend.get_added_tokens_decoder().values()
        hidden = {token.content for token in added if token.special and len(token.content) > 1}
        # The library parses some scores of tokenizer.json to other floats than Python does, and that decides ties.
        model = json.loads(self._backend.to_str())["model"]
        pieces = [("" if piece in hidden else piece, score) for piece, score in model["vocab"]]
        self._backend.model = library.models.Unigram(pieces, model.get("unk_id"), model.get("byte_fallback", False))

    def encode_chat(self, text: str, spans: Sequence[tuple[int, int]]) -> Tokens:
        """Tokenize a rendered conversation. A token is trained on if it overlaps one of the character spans."""
        [encoding] = self._backend.encode_batch([text])
        ids = np.array(encoding.ids, np.int32)
        indices = range(len(encoding))
        tokens = ~ids
        for start, end in spans:
            first = bisect_right(indices, start, key=lambda index: encoding.token_to_chars(index)[1])
            last = bisect_left(indices, end, key=lambda index: encoding.token_to_chars(index)[0])
            tokens[first:last] = ids[first:last]
        return tokens

    def add_prefix(self, ids: list[int]) -> list[int]:
        """Return the tokens of a plain text with BOS, unless it has it or the tokenizer adds none."""
        return ids if ids[: len(self.prefix)] == self.prefix else self.prefix + ids

    def find_id(self, token: str) -> int | None:
        """Return the id of a token, or None if the vocabulary lacks it."""
        found: int | None = self._backend.token_to_id(token)
        return found

    def list_eos_ids(self) -> set[int]:
        """Return the ids that end generation: those of the model's configuration, and the tokenizer's EOS."""
        eos = self.added_tokens.get(self.special_tokens.get("eos_token", ""))
        return read_eos_ids(self._folder) | (set() if eos is None else {eos})

    def list_special_ids(self) -> set[int]:
        """Return the ids of the special tokens. Other added tokens are text, such as GPT-NeoX's runs of spaces."""
        marked = {index for index, token in self._backend.get_added_tokens_decoder().items() if token.special}
        return marked | {index for index in map(self.find_id, self.special_tokens.values()) if index is not None}

    def count_ids(self) -> int:
        """Return the highest token id plus one. Some vocabularies have gaps."""
        return int(max(self.get_vocabulary().values())) + 1

    def encode_batch(self, texts: list[str]) -> list[list[int]]:
        """Tokenize whole texts, without BOS and EOS."""
        return [encoding.ids for encoding in self._encode_batch(texts)]

    def encode_text(
        self, chunks: Iterable[str], pool: OrderedPool | None = None, end_token: int | None = None
    ) -> Iterator[list[int]]:
        """Tokenize a document incrementally, and add BOS and EOS unless it has them. Blank text has no tokens.

        `end_token` replaces the tokenizer's EOS.
        """
        eos = self.find_id(self.special_tokens.get("eos_token", "")) if end_token is None else end_token
        last = None
        segments = enumerate(_split_segments(chunks))
        results: Iterable[tuple[int, str, list[int]]] = map(self._encode_segment, segments)
        if pool:
            results = pool.chain((len(item[1]), map(self._encode_segment, [item])) for item in segments)
        for index, segment, found in results:
            ids = self._encode(segment) if index and last is None else found  # the earlier segments were blank
            if last is None and ids[: len(self.prefix)] != self.prefix:
                yield self.prefix
            yield ids
            last = ids[-1] if ids else last
        if eos is not None and last not in (None, eos):
            yield [eos]

    def _encode(self, text: str) -> list[int]:
        ids: list[int] = self._encode_batch([text])[0].ids
        return ids

    def _encode_segment(self, item: tuple[int, str]) -> tuple[int, str, list[int]]:
        index, segment = item
        return index, segment, self._encode_continuation(segment) if index else self._encode(segment)

    def _encode_continuation(self, segment: str) -> list[int]:
        """Encode after a temporary newline, which absorbs the space that SentencePiece tokenizers prepend."""
        newline = self._encode("\n")
        ids = self._encode("\n" + segment)
        return ids[len(newline) :] if ids[: len(newline)] == newline else self._encode(segment)

    def get_vocabulary(self) -> dict[str, int]:
        """Return the id of each token, including the added ones."""
        return dict(self._backend.get_vocab())

    def decode(self, ids: Sequence[int]) -> str:
        """Return the text of token ids, including special tokens."""
        return str(self._backend.decode(ids, skip_special_tokens=False))


def _explain_missing_tokenizer(folder: Path | None) -> Reason:
    """Distinguish a tokenizer that is the model's own code, whose `save_pretrained` writes no tokenizer.json."""
    if folder and "auto_map" in _read_config(folder / "tokenizer_config.json"):
        for path in sorted(folder.glob("*.model")):
            return Reason.of("text_tokenizer_code", folder=str(folder), file=path.name)
    return Reason.of("text_no_tokenizer", folder=str(folder))


def _split_segments(chunks: Iterable[str]) -> Iterator[str]:
    """Regroup text into segments whose boundaries do not depend on the chunks, and thus on the file's encoding."""
    pending = ""
    for chunk in chunks:
        pending += chunk
        start = 0
        while len(pending) > start + SEGMENT_CHARACTERS:
            limit = start + SEGMENT_CHARACTERS
            matches = (pattern.match(pending, start, limit) for pattern in SEGMENT_ENDS)
            end = next((match.end() for match in matches if match), limit)
            yield pending[start:end]
            start = end
        pending = pending[start:]
    if pending.strip():
        yield pending


def _read_config(path: Path) -> dict[str, Any]:
    with reading(path, ValueError, TypeError):
        return dict(json.loads(read_source(path))) if path.is_file() else {}


def _read_special_tokens(folder: Path, config: dict[str, Any]) -> dict[str, str]:
    """Return template variables such as `eos_token`. special_tokens_map.json takes precedence in older folders."""
    legacy = _read_config(folder / "special_tokens_map.json")
    entries = legacy | config if "added_tokens_decoder" in config else config | legacy
    texts = {name: value.get("content") if isinstance(value, dict) else value for name, value in entries.items()}
    return {name: text for name, text in texts.items() if name.endswith("_token") and isinstance(text, str)}
