"""The implementation of `ctx.token_dataset`: fixed-length samples, each a byte range of the concatenated files."""

import hashlib
import os
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from copy import copy
from dataclasses import dataclass
from functools import partial
from itertools import accumulate
from numbers import Integral
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.tokens.catalog import Catalog, TokenFile, count_samples, resolve_end_token
from workers.tokens.overlaps import Coverage, check_separate, explain_repeats, select_pieces
from workers.tokens.pinning import Corpus, JobFiles
from workers.tokens.prefetch import PREFETCHER

Tokens = NDArray[np.int32]
MAX_VOCAB_SIZE = 1 << 31


class TokenSequence:
    """The concatenated tokens of a corpus."""

    def __init__(self, corpus: Corpus, vocab_size: int) -> None:
        self.corpus = corpus
        self._vocab_size = vocab_size
        self.catalog = corpus.catalog
        self._starts = list(accumulate((file.tokens for file in self.catalog.files), initial=0))

    def __len__(self) -> int:
        return self._starts[-1]

    def read(self, span: range) -> Tokens:
        """Return a range of tokens. Raise ProgramError for an invalid token or a changed file."""
        return np.concatenate([self._read_piece(file, piece) for file, piece in self._split(span)])

    def name(self, span: range) -> Reason:
        """Return the files and documents of a range of tokens."""
        return Reason.all([self._name_piece(file, piece) for file, piece in self._split(span)])

    def _split(self, span: range) -> Iterator[tuple[TokenFile, range]]:
        start = span.start
        while start < span.stop:
            number = bisect_right(self._starts, start) - 1
            stop = min(span.stop, self._starts[number + 1])
            yield self.catalog.files[number], range(start - self._starts[number], stop - self._starts[number])
            start = stop

    def _read_piece(self, file: TokenFile, piece: range) -> Tokens:
        values = self.corpus.read(file.data, partial(file.read_tokens, span=piece))
        is_valid = (values >= 0) & (values < np.int64(self._vocab_size))
        if values.dtype.kind == "f":
            is_valid &= values == np.floor(values)
        if not is_valid.all():
            first = int(is_valid.argmin())
            where = self._name_piece(file, piece[first : first + 1])
            raise ProgramError(_explain_token(values[first].item(), where, self._vocab_size))
        return values.astype(np.int32)

    def _name_piece(self, file: TokenFile, piece: range) -> Reason:
        ends = piece[0], piece[-1]
        if file.index is not None:
            first, last = self.corpus.read(file.index, lambda found: [*map(file.open_index(found).find_document, ends)])
            code = "tokens_in_document" if first == last else "tokens_in_documents"
        elif file.row_length:
            first, last = (token // file.row_length for token in ends)
            code = "tokens_in_row" if first == last else "tokens_in_rows"
        else:
            first, last = ends
            code = "tokens_at_token" if first == last else "tokens_at_tokens"
        return Reason.of(code, file=file.data.name, first=first, **({} if first == last else {"last": last}))


def _explain_token(value: float, where: Reason, vocab_size: int) -> Reason:
    if not float(value).is_integer():
        return Reason.of("tokens_not_integral", where=where, value=value)
    if value < 0:
        return Reason.of("tokens_negative", where=where, value=int(value))
    return Reason.of("tokens_beyond_vocabulary", where=where, value=int(value), vocab_size=vocab_size)


class TokenDataset:
    """A map-style dataset of (ids, positions, labels), each an int32 vector of `length`.

    Window k of the corpus covers the tokens from k × length to (k + 1) × length, inclusive. `selected` evenly spaced
    windows are the validation samples, and the others are the training samples. Either may skip some of its windows.
    """

    is_token_dataset = True

    def __init__(
        self, tokens: TokenSequence, length: int, end_token: int | None, selected: int, *, is_validation: bool
    ) -> None:
        self._tokens = tokens
        self.corpus = tokens.corpus
        self.length = length
        self.tokens_per_sample = length
        self.tokenizer_digest = tokens.catalog.tokenizer_digest
        self._end_token = end_token
        """None if documents are not masked."""
        self._has_leading_delimiters = tokens.catalog.has_leading_delimiters
        self._windows = count_samples(len(tokens), length)
        self._count = selected if is_validation else self._windows - selected
        self._selected = selected
        self._is_validation = is_validation
        self._skipped: Sequence[int] = ()
        """The numbers among the `_count` samples that are left out, in order."""

    def __len__(self) -> int:
        return self._count - len(self._skipped)

    def skip(self, spans: Iterable[range]) -> "TokenDataset":
        """Return the dataset without the samples that have a label in these ranges of the corpus."""
        skipped = {*self._skipped}
        for span in spans:
            windows = (span.start - 1) // self.length, (span.stop - 2) // self.length + 1
            first, end = (bisect_left(range(self._count), window, key=self._find_window) for window in windows)
            skipped.update(range(first, end))
        rest = copy(self)
        rest._skipped = sorted(skipped)
        return rest

    def list_held_out(self) -> Iterator[range]:
        """Yield the labels of each validation window, as a range of the corpus."""
        for window in map(self._find_validation_window, range(self._selected)):
            yield range(window * self.length + 1, (window + 1) * self.length + 1)

    def __getitem__(self, index: int) -> tuple[Tokens, Tokens, Tokens]:
        tokens = PREFETCHER.fetch(*self._describe_read(index))
        positions = compute_positions(tokens[:-1], self._end_token, self._has_leading_delimiters)
        return tokens[:-1].copy(), positions, tokens[1:].copy()

    def prefetch(self, indices: Iterable[int]) -> None:
        """Start reading samples in the background, in this order."""
        for index in indices:
            PREFETCHER.announce(*self._describe_read(index))

    def name_sample(self, index: int) -> Reason:
        """Return a sample's files and documents, which are counted from 0."""
        return self._tokens.name(self._locate(index))

    def fingerprint(self) -> str:
        """Return a digest of the samples that does not depend on the files' names, location or versions."""
        settings = [self.length, self._end_token, self._count, self._is_validation, *self._skipped]
        return hashlib.sha256(msgspec.json.encode([settings, _identify_content(self._tokens.catalog)])).hexdigest()

    def _describe_read(self, index: int) -> tuple[tuple[TokenSequence, range], int, "partial[Tokens]"]:
        span = self._locate(index)
        return (self._tokens, span), 4 * len(span), partial(self._tokens.read, span)

    def _locate(self, index: int) -> range:
        """Return a sample's tokens."""
        number = range(len(self))[index]
        number += bisect_right(range(len(self._skipped)), number, key=lambda place: self._skipped[place] - place)
        window = self._find_window(number)
        return range(window * self.length, (window + 1) * self.length + 1)

    def _find_window(self, number: int) -> int:
        """The two formulas give complementary windows, as in Bresenham's algorithm."""
        return self._find_validation_window(number) if self._is_validation else number * self._windows // self._count

    def _find_validation_window(self, number: int) -> int:
        return ((number + 1) * self._windows - 1) // self._selected


def compute_positions(ids: Tokens, end_token: int | None, is_leading: bool = False) -> Tokens:
    """Return each token's position in its document. A document that a sample cuts begins at 0 too.

    A leading delimiter is the first token of its document, as in modded-nanogpt's attention mask.
    """
    places = np.arange(len(ids), dtype=np.int32)
    if end_token is None:
        return places
    starts = np.zeros_like(places)
    starts[1:] = np.where((ids[1:] if is_leading else ids[:-1]) == end_token, places[1:], 0)
    places -= np.maximum.accumulate(starts)
    return places


def _identify_content(catalog: Catalog) -> list[Any]:
    """Return the checksums, or else what is known of the files without reading them whole. Checkpoints depend on it."""
    files = [(file.dtype, file.tokens, file.data.sha256 or file.head_digest) for file in catalog.files]
    return [files, [ending.tokens for ending in catalog.endings if not catalog.files[ending.file].data.sha256]]


@dataclass(frozen=True, slots=True)
class TokenData:
    """The result of `ctx.token_dataset`."""

    train: TokenDataset
    validation: TokenDataset | None
    end_token: int | None
    """The token after which positions restart, or None if documents are not masked."""
    catalog: Catalog
    """The files of `train`."""
    notes: tuple[Reason, ...]


def load_dataset(  # noqa: PLR0913 - keyword-only options
    access: JobFiles,
    files: Any,
    *,
    length: int,
    end_token: int | None = None,
    mask_documents: bool = True,
    validation: int = 0,
    validation_files: Any = (),
    vocab_size: int | None = None,
) -> TokenData:
    """Open a corpus. Raise ProgramError for invalid arguments or files."""
    length = _check_integer("length", length, 1, MAX_VOCAB_SIZE)
    validation = _check_integer("validation", validation, 0, 1 << 62)
    if vocab_size is not None:
        vocab_size = _check_integer("vocab_size", vocab_size, 1, MAX_VOCAB_SIZE)
    if end_token is not None:
        end_token = _check_integer("end_token", end_token, 0, (vocab_size or MAX_VOCAB_SIZE) - 1)
    if not isinstance(mask_documents, bool | np.bool_):
        raise ProgramError(Reason.of("tokens_mask_option", value=repr(mask_documents)))
    corpora = [Corpus(_list_names("files", files), access)]
    if validation_files:
        corpora.append(Corpus(_list_names("validation_files", validation_files), access))
        _check_same_tokenizer(corpora[0].catalog, corpora[1].catalog)
    notes = [note for corpus in corpora for note in corpus.notes]
    for corpus in corpora if mask_documents else ():
        end_token, remarks = resolve_end_token(corpus.catalog, end_token, corpus.read)
        notes += remarks
    end_token = end_token if mask_documents else None
    sequences = [TokenSequence(corpus, vocab_size or _read_vocab_size(corpus.catalog)) for corpus in corpora]
    train, held_out = _split_samples(sequences, length, end_token, validation)
    train, remarks = _skip_repeats(train, corpora[1:])
    return TokenData(train, held_out, end_token, corpora[0].catalog, (*notes, *remarks))


def _skip_repeats(train: TokenDataset, validation: Sequence[Corpus]) -> tuple[TokenDataset, list[Reason]]:
    """Return the training samples without the copies of validation samples, and notes on tokens listed twice."""
    catalog = train.corpus.catalog
    axis = train.corpus.compare(validation)
    pieces = axis.locate(catalog)
    notes = check_separate((piece for each in validation for piece in axis.locate(each.catalog)), pieces)
    repeats = explain_repeats(pieces)
    if repeats and not catalog.keeps_overlaps:
        train = train.skip(Coverage(select_pieces(pieces, train.list_held_out())).find_in(pieces))
    return train, [*notes, *repeats]


def _split_samples(
    sequences: Sequence[TokenSequence], length: int, end_token: int | None, validation: int
) -> tuple[TokenDataset, TokenDataset | None]:
    """Hold samples out of the first corpus. If there is a second, take them from there, and by default all."""
    held_out = 0 if len(sequences) > 1 else validation
    count_samples(len(sequences[0]), length, held_out)
    if len(sequences) > 1:
        available = count_samples(len(sequences[1]), length)
        validation = min(validation, available) or available
    train = TokenDataset(sequences[0], length, end_token, held_out, is_validation=False)
    return train, TokenDataset(sequences[-1], length, end_token, validation, is_validation=True) if validation else None


def _check_integer(field: str, value: object, least: int, most: int) -> int:
    if isinstance(value, bool) or not isinstance(value, Integral) or not least <= int(value) <= most:
        raise ProgramError(Reason.of("tokens_option", field=field, value=repr(value), least=least, most=most))
    return int(value)


def _list_names(field: str, files: Any) -> list[str]:
    is_single = isinstance(files, str | os.PathLike | dict) or not isinstance(files, Iterable)
    names = [files] if is_single else list(files)
    if not names or not all(isinstance(name, str | os.PathLike) for name in names):
        raise ProgramError(Reason.of("tokens_files_option", field=field, value=repr(names[0] if is_single else names)))
    return [str(name) for name in names]


def _check_same_tokenizer(training: Catalog, validation: Catalog) -> None:
    if len({training.tokenizer_digest, validation.tokenizer_digest} - {""}) > 1:
        first, second = (each.files[0].data.name for each in (training, validation))
        raise ProgramError(Reason.of("tokens_two_tokenizers", first=first, second=second))


def _read_vocab_size(catalog: Catalog) -> int:
    return MAX_VOCAB_SIZE if catalog.manifest is None else min(catalog.manifest.vocab_size, MAX_VOCAB_SIZE)
