"""Fixed-length training samples over a memory-mapped cache of tokenized documents, and their preview."""

import hashlib
import math
import struct
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import cached_property
from itertools import groupby
from os.path import commonprefix
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec
import numpy as np

from workers.common.errors import ProgramError
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.common.wire.progress import STARTUP
from workers.data.cache import cached_folder, digest_files
from workers.data.ragged import RaggedArray, RaggedWriter, map_array
from workers.memory.system import count_cores
from workers.numerics.state import Array
from workers.text.documents import DocumentEncoder, Summary, hash_document, split_pair
from workers.text.documents import TextOptions as TextOptions
from workers.text.packing import (
    choose_step_tokens,
    pack_documents,
    select_training,
    select_validation,
    split_distinct,
)
from workers.text.prompt_samples import PromptEncoder, PromptSample, PromptSamples
from workers.text.readers.files import detect_format
from workers.text.readers.record import Record
from workers.text.templates import is_template_file, read_source
from workers.text.tokenized import IGNORE_INDEX
from workers.text.tokenizer import Tokenizer, Tokens, list_tokenizer_files, read_eos_ids, unmask

CACHE_VERSION = 14
"""Increment when the same input would give different cache files."""
KEPT_TAGS = ("<think>", "</think>", "<tool_call>", "</tool_call>")
"""Reward functions need these, also if they are special tokens, as in TeleChat3."""
PROMPT_END_TOKENS = 16
"""Enough for `<think>` and some whitespace, even with a token for each character."""
RECORD_OPTIONS = ("rename_columns", "ignore_columns", "skip_bad_records", "system", "chat_template_kwargs")
"""The options that decide which records and fields are read, and the fields' defaults."""
TOKENIZATION_OPTIONS = ("length", "template", "vocab_size", "strict", "columns", "pairs", "prompts", "mask_empty_think")
SHRINK_MULTIPLE = 8
USUAL_BATCH = 4
"""The default of `muster finetune`, which a job with `pack_length` may divide into fewer packs."""
LARGE_STEP_GROWTH = 1.5
MIN_PACK_DOCUMENTS = 2
"""Packing saves little unless this many documents fit."""
PREVIEW_PROMPTS = 100
DROP_CODES = (Code.TEXT_DROPPED_LONG, Code.TEXT_DROPPED_EMPTY, Code.PROMPTS_DROPPED_LONG)
LOCATION = struct.Struct("<3q")
"""A document's file, its line or row, and whether that is a row."""


class Samples:
    """A map-style dataset of (ids, positions, labels), each an int32 vector of `length`.

    Labels are shifted. Positions restart with each document, and padding has position 0.
    """

    def __init__(
        self, documents: RaggedArray, index: RaggedArray | Array, length: int, locations: Array, files: Sequence[str]
    ) -> None:
        self._documents = documents
        self._index = index
        self.length = length
        self._locations = locations
        self._files = files

    def __len__(self) -> int:
        return len(self._index)

    def __getitem__(self, sample: int) -> tuple[Tokens, Tokens, Tokens]:
        return self._pack(self._documents[document] for document in self._index[sample])

    def locate_sample(self, sample: int) -> list[Reason]:
        """Return the file and line of each record in a sample."""
        rows = self._locations[self._index[sample]].tolist()
        return [Record({}, self._files[file], number, bool(is_row)).location for file, number, is_row in rows]

    def unpack_sample(self, sample: int) -> "Samples":
        """Return a dataset in which each document of a packed sample is a sample of its own."""
        return type(self)(self._documents, self._index[sample][:, None], self.length, self._locations, self._files)

    def _pack(self, sequences: Iterable[Tokens]) -> tuple[Tokens, Tokens, Tokens]:
        ids = np.zeros(self.length, np.int32)
        positions = np.zeros(self.length, np.int32)
        labels = np.full(self.length, IGNORE_INDEX, np.int32)
        start = 0
        for tokens in sequences:
            inputs = tokens[: self.length]
            targets = tokens[1:]
            ids[start : start + len(inputs)] = unmask(inputs)
            positions[start : start + len(inputs)] = np.arange(len(inputs))
            labels[start : start + len(targets)] = np.where(targets < 0, IGNORE_INDEX, targets)
            start += len(inputs)
        return ids, positions, labels


class PairSamples(Samples):
    """Preference pairs. Each column has the shape (2, `length`), with the chosen conversation in the first row."""

    def __getitem__(self, sample: int) -> tuple[Tokens, Tokens, Tokens]:
        rows = (self._pack([tokens]) for tokens in split_pair(self._documents[self._index[sample][0]]))
        ids, positions, labels = map(np.stack, zip(*rows, strict=True))
        return ids, positions, labels


@dataclass(frozen=True, slots=True)
class Counts:
    """The size of a dataset. `truncated`, `dropped` and `skipped` count records, and `length` a sample's tokens."""

    records: int
    documents: int
    tokens: int
    trained_tokens: int
    truncated: int
    dropped: int
    train_samples: int
    validation_samples: int
    length: int
    skipped: int = 0


@dataclass(frozen=True, slots=True)
class TextData:
    """The result of `ctx.text_dataset`."""

    train: Samples
    validation: Samples | None
    digest: str
    """SHA-256 of the data files, without validation files, and of any `RECORD_OPTIONS` that are set."""
    counts: Counts
    chat_template: str | None
    """The Jinja source that the `template` option selected, if the export needs it."""
    stop_tokens: tuple[int, ...]
    """Ids of the tokens that end an answer."""
    notes: tuple[Reason, ...]
    skipped: Mapping[str, list[int]]
    """The lines or rows of the skipped records, by file name."""
    is_corrected: bool
    """Whether release 0.3.0 gave one of the records other tokens or another loss mask."""
    is_corrected_since_0_4: bool
    """Whether release 0.4.0 may have trained on other tokens."""
    is_corrected_since_0_5: bool
    """Whether release 0.5.0 put a copy of the answer into a prompt."""
    _has_large_steps: bool = False
    """Whether `pack_length` gives a step LARGE_STEP_GROWTH times the tokens, so that the recipe raises its rate."""


@dataclass(frozen=True)
class PromptData:
    """The result of `ctx.text_dataset` with `prompts`. See TextData. `counts.length` is that of the longest prompt."""

    train: PromptSamples
    validation: PromptSamples | None
    digest: str
    counts: Counts
    chat_template: str | None
    stop_tokens: tuple[int, ...]
    notes: tuple[Reason, ...]
    skipped: Mapping[str, list[int]]
    folder: Path | None
    """The tokenizer's."""
    locate_prompt: Callable[[int], list[Reason]]
    """Returns the file and line of a training prompt."""
    is_corrected: bool = False
    is_corrected_since_0_4: bool = False
    is_corrected_since_0_5: bool = False

    @cached_property
    def _vocabulary(self) -> tuple[Tokenizer, set[int]]:
        tokenizer = Tokenizer(self.folder)
        return tokenizer, tokenizer.list_special_ids().difference(map(tokenizer.find_id, KEPT_TAGS))

    def decode(self, tokens: Array) -> str:
        """Return a completion's text, without ids that the tokenizer lacks, or special tokens other than KEPT_TAGS."""
        tokenizer, special = self._vocabulary
        return tokenizer.decode([token for token in tokens.tolist() if token not in special])

    def opens_reasoning(self, prompt: Array) -> bool:
        """Return whether a prompt ends with `<think>`, which its completions then lack."""
        return self.decode(prompt[-PROMPT_END_TOKENS:]).rstrip().endswith("<think>")


@dataclass(frozen=True, slots=True)
class Preview:
    """The first document as (text, is_trained) spans. Unless `is_complete`, the counts cover only the first records."""

    spans: list[tuple[str, bool]]
    counts: Counts
    notes: tuple[Reason, ...]
    is_complete: bool
    skipped: Mapping[str, list[int]]
    prompts: Sequence[PromptSample] = ()
    """The first prompts of the files, with the option `prompts`."""


def load_dataset(
    paths: Sequence[Path], tokenizer: Path | None, options: TextOptions, held_out: Sequence[Path] = ()
) -> TextData | PromptData:
    """Tokenize and pack the files, or open this node's cached result. Raise ProgramError for invalid data.

    `held_out` are validation files, which replace the validation split.
    """
    options = _prepare_inputs(paths, held_out, options)

    def tokenize(folder: Path) -> None:
        size = sum(path.stat().st_size for path in (*paths, *held_out))
        with STARTUP.track("tokenizing", size), _open_encoder(tokenizer, options, count_cores()) as encoder:
            _write_documents(folder, encoder.encode_splits(paths, held_out), encoder.summary)

    files = [*paths, *held_out, *(list_tokenizer_files(tokenizer) if tokenizer else ())]
    key = {"version": CACHE_VERSION, "names": [path.name for path in files], "held_out": len(held_out)}
    key["eos"] = sorted(read_eos_ids(tokenizer)) if tokenizer else []  # they end answers in GLM's templates
    key["is_legacy"] = options.is_legacy
    key["spans"] = options.spans
    tokens_key = key | {name: getattr(options, name) for name in TOKENIZATION_OPTIONS + RECORD_OPTIONS}
    tokens = cached_folder("tokens", files, tokens_key, tokenize)
    index = cached_folder("samples", files, key | asdict(options), lambda folder: _write_index(folder, tokens, options))
    digest = digest_files(paths)
    if reading := digest_record_options(options):
        digest = hashlib.sha256(f"{digest} {reading}".encode()).hexdigest()
    return _open_dataset(tokens, index, tokenizer, options, digest)


def digest_record_options(options: TextOptions) -> str:
    """Return a digest of the `RECORD_OPTIONS` and the spans, or an empty string if none is set."""
    values = [sorted(options.rename_columns.items()), sorted(options.ignore_columns), bool(options.skip_bad_records)]
    if options.system or options.chat_template_kwargs is not None:  # other jobs keep their digests
        values.append([options.chat_settings, options.chat_template_kwargs is None])
    if options.spans:
        values.append(options.spans)
    return hashlib.sha256(msgspec.json.encode(values, order="sorted")).hexdigest()[:16] if any(values) else ""


def preview(
    paths: Sequence[Path],
    tokenizer: Path | None,
    options: TextOptions,
    max_records: int | None = None,
    held_out: Sequence[Path] = (),
) -> Preview:
    """Process the files as `load_dataset` does, without the cache, up to `max_records` records of each file."""
    options = _prepare_inputs(paths, held_out, options)
    with TemporaryDirectory() as name, _open_encoder(tokenizer, options) as encoder:
        folder = Path(name)
        _write_documents(folder, encoder.encode_splits(paths, held_out, max_records), encoder.summary)
        if not encoder.is_complete:  # the size of the data is not known
            options = replace(options, min_packed_samples=0)
        _write_index(folder, folder, options)
        data = _open_dataset(folder, folder, tokenizer, options, digest="")
        has_tokenizer = tokenizer is not None and (tokenizer / "tokenizer.json").is_file()
        first = _open_documents(folder)[0]
        decoder = encoder.tokenizer if has_tokenizer else None
        sequences = split_pair(first) if options.pairs else [first]
        prompts = []
        if isinstance(data, PromptData):
            indices = np.arange(min(data.counts.documents, PREVIEW_PROMPTS))
            samples = PromptSamples(_open_documents(folder), indices, encoder.summary.columns)
            prompts = [samples[index] for index in range(len(samples))]
            sequences = [~prompts[0].ids]
        spans = [span for tokens in sequences for span in _decode_spans(tokens, decoder)]
    notes = [Reason.of("text_pair_preview")] if options.pairs else []
    return Preview(spans, data.counts, (*notes, *data.notes), encoder.is_complete, data.skipped, prompts)


def _open_encoder(tokenizer: Path | None, options: TextOptions, threads: int = 1) -> DocumentEncoder:
    return (PromptEncoder if options.prompts else DocumentEncoder)(tokenizer, options, threads)


def _prepare_inputs(paths: Sequence[Path], held_out: Sequence[Path], options: TextOptions) -> TextOptions:
    """Check all files before the first is tokenized, and replace a template's file name with its source."""
    if not paths:
        raise ProgramError(Reason.of("text_option", field="files", value="[]", expected='["chats.jsonl", ...]'))
    if held_out and options.validation:
        value = repr(options.validation)
        expected = "0, or no validation_files"
        raise ProgramError(Reason.of("text_option", field="validation", value=value, expected=expected))
    settings = options.chat_settings
    if options.chat_template_kwargs is not None:  # any mapping becomes JSON for the cache key
        options = replace(options, chat_template_kwargs=settings.variables)
    for path in (*paths, *held_out):
        detect_format(path, options.map_columns().fields)
    if not (options.template and is_template_file(options.template)):
        return options
    source = read_source(Path(options.template))
    if not source:
        raise ProgramError(Reason.of(Code.TEXT_TEMPLATE_OMITS, field="messages"))
    return replace(options, template=source)


def _write_documents(folder: Path, documents: Iterable[tuple[Record, Tokens]], summary: Summary) -> None:
    with RaggedWriter(folder / "documents", np.int32) as writer, (folder / "locations").open("wb") as locations:
        for record, tokens in documents:
            writer.append(tokens)
            file = summary.files.setdefault(record.file, len(summary.files))
            locations.write(LOCATION.pack(file, record.number, record.is_row))
    (folder / "summary.json").write_bytes(msgspec.json.encode(summary))


def _open_documents(folder: Path) -> RaggedArray:
    return RaggedArray(folder / "documents", np.int32)


def _read_summary(folder: Path) -> Summary:
    return msgspec.json.decode((folder / "summary.json").read_bytes(), type=Summary)


def _choose_packing(summary: Summary, options: TextOptions) -> tuple[int, int]:
    """Return the capacity of a pack or 0, and the sample length. Small data must keep enough optimizer steps."""
    unpacked = _choose_length(summary, options, is_packed=False)
    if not options.pack:
        return 0, unpacked
    if options.pack_length:
        capacity = _choose_capacity(summary, options, options.pack_length)
        return capacity, max(capacity, unpacked)
    packed = _choose_length(summary, options, is_packed=True)
    return (packed, packed) if summary.tokens >= options.min_packed_samples * packed else (0, unpacked)


def _choose_capacity(summary: Summary, options: TextOptions, most: int) -> int:
    """Return a pack's share of a step's tokens, or 0 if that is one document."""
    is_packed, usual = _measure_usual_step(summary, options)
    if not is_packed and options.packs_per_step >= USUAL_BATCH:
        return 0
    tokens = choose_step_tokens(summary.tokens, usual) if is_packed else usual
    return min(_round_length(tokens / options.packs_per_step), most)


def _measure_usual_step(summary: Summary, options: TextOptions) -> tuple[bool, float]:
    """Return whether the data would be packed without `pack_length`, and the tokens that a step would then have."""
    batch = max(options.packs_per_step, USUAL_BATCH)
    least = options.min_packed_samples * batch // options.packs_per_step
    capacity, _ = _choose_packing(summary, replace(options, pack_length=None, min_packed_samples=least))
    return capacity > 0, batch * (capacity or summary.tokens / summary.documents)


def _round_length(tokens: float) -> int:
    return SHRINK_MULTIPLE * math.ceil(tokens / SHRINK_MULTIPLE)


def _choose_length(summary: Summary, options: TextOptions, *, is_packed: bool) -> int:
    if options.prompts:
        return summary.longest
    if not options.shrink:
        return options.length
    return min(_round_length(summary.longest * (MIN_PACK_DOCUMENTS if is_packed else 1)), options.length)


def _write_index(folder: Path, tokens: Path, options: TextOptions) -> None:
    """Write the document indices of each training and validation sample."""
    documents = _open_documents(tokens)
    summary = _read_summary(tokens)
    capacity, length = _choose_packing(summary, options)
    mixes = bool(options.pack_length)
    for name, indices in zip(("train", "validation"), _split_documents(documents, summary, options), strict=True):
        sizes = ((index, min(len(documents[index]), length)) for index in indices)
        samples = pack_documents(sizes, capacity, mixes=mixes) if capacity else ([index] for index, _ in sizes)
        with RaggedWriter(folder / name, np.int64) as writer:
            for sample in samples:
                writer.append(sample)


def _limit_validation(count: int, options: TextOptions) -> float:
    return min(options.validation, (options.max_validation or count) / count)


def _split_documents(
    documents: RaggedArray, summary: Summary, options: TextOptions
) -> tuple[Iterable[int], Iterable[int]]:
    count = len(documents)
    fraction = _limit_validation(count, options)
    if summary.held_out:
        return range(count - summary.held_out), range(count - summary.held_out, count)
    if not (options.group_duplicates and fraction):
        return select_training(count, fraction), select_validation(count, fraction)
    digests = (hash_document(documents[index], options) for index in range(count))
    return split_distinct(digests, fraction)


def _open_dataset(
    tokens: Path, index: Path, tokenizer: Path | None, options: TextOptions, digest: str
) -> TextData | PromptData:
    if options.prompts:
        return _open_prompts(tokens, index, tokenizer, options, digest)
    documents = _open_documents(tokens)
    summary = _read_summary(tokens)
    capacity, length = _choose_packing(summary, options)
    kind = PairSamples if options.pairs else Samples
    sources = _open_locations(tokens), [*summary.files]
    train, validation = (
        kind(documents, RaggedArray(index / name, np.int64), length, *sources) for name in ("train", "validation")
    )
    counts = _count_samples(summary, len(train), len(validation), length)
    notes = [Reason.of("text_summary", **asdict(counts)), *summary.describe_warnings(options.length)]
    if options.pack and not capacity:
        notes.append(Reason.of("text_not_packed", samples=options.min_packed_samples))
    growth = options.packs_per_step * capacity / _measure_usual_step(summary, options)[1] if options.pack_length else 1
    if growth >= LARGE_STEP_GROWTH:
        notes.append(Reason.of("text_large_steps", factor=f"{growth:.1f}"))
    stops = summary.stop_tokens
    eos = read_eos_ids(tokenizer) if tokenizer and stops else set()
    if eos:
        notes += [Reason.of("text_new_stop_token", token=text) for text, token in stops.items() if token not in eos]
    if summary.is_template_replaced:
        notes.append(Reason.of("text_template_replaced"))
    return TextData(
        train=train,
        validation=validation or None,
        digest=digest,
        counts=counts,
        chat_template=summary.chat_template,
        stop_tokens=tuple(sorted(stops.values())),
        notes=tuple(notes),
        skipped=summary.skipped.numbers,
        is_corrected=summary.is_corrected,
        is_corrected_since_0_4=summary.is_corrected_since_0_4,
        is_corrected_since_0_5=Code.TEXT_COLUMNS_COPIED in summary.warnings,
        _has_large_steps=growth >= LARGE_STEP_GROWTH,
    )


def _open_locations(tokens: Path) -> Array:
    return map_array(tokens / "locations", "<i8").reshape(-1, 3)


def _open_prompts(tokens: Path, index: Path, tokenizer: Path | None, options: TextOptions, digest: str) -> PromptData:
    summary = _read_summary(tokens)
    train, validation = (
        PromptSamples(_open_documents(tokens), RaggedArray(index / name, np.int64).values, summary.columns)
        for name in ("train", "validation")
    )
    counts = _count_samples(summary, len(train), len(validation), summary.longest)
    columns = ", ".join(map(repr, summary.columns))
    notes = [Reason.of("prompts_summary", **asdict(counts), columns=f"[{columns}]")]
    notes += summary.describe_warnings(options.length)
    for name, count in summary.answer_columns.items():
        notes.append(Reason.of("prompts_answer_column", column=repr(name), count=count, total=summary.records))
    if options.mask_empty_think:
        notes.append(Reason.of("prompts_mask_unused"))
    if _limit_validation(summary.documents, options) < options.validation:
        notes.append(Reason.of("prompts_validation_limited", count=options.max_validation))
    if summary.is_template_replaced:
        notes.append(Reason.of("text_template_replaced"))
    stops = {*summary.stop_tokens.values(), *(read_eos_ids(tokenizer) if tokenizer else ())}
    sources = _open_locations(tokens), [*summary.files]
    located = Samples(_open_documents(tokens), RaggedArray(index / "train", np.int64), summary.longest, *sources)
    return PromptData(
        train=train,
        validation=validation or None,
        digest=digest,
        counts=counts,
        chat_template=summary.chat_template,
        stop_tokens=tuple(sorted(stops)),
        notes=tuple(notes),
        skipped=summary.skipped.numbers,
        folder=tokenizer,
        locate_prompt=located.locate_sample,
        is_corrected_since_0_5=Code.TEXT_COLUMNS_COPIED in summary.warnings,
    )


def _count_samples(summary: Summary, train: int, validation: int, length: int) -> Counts:
    return Counts(
        records=summary.records,
        documents=summary.documents,
        tokens=summary.tokens,
        trained_tokens=summary.trained_tokens,
        truncated=summary.warnings.get("text_truncated", 0),
        dropped=sum(summary.warnings.get(code, 0) for code in DROP_CODES),
        train_samples=train,
        validation_samples=validation,
        length=length,
        skipped=summary.skipped.count,
    )


def _decode_spans(tokens: Tokens, tokenizer: Tokenizer | None) -> list[tuple[str, bool]]:
    """Decode growing prefixes, because a token's text can depend on the tokens before it."""
    ids = unmask(tokens).tolist()
    spans = []
    end = 0
    previous = ""
    for is_trained, run in groupby([False, *(tokens[1:] >= 0).tolist()]):
        end += len(list(run))
        text = tokenizer.decode(ids[:end]) if tokenizer else " ".join(map(str, ids[:end]))
        spans.append((text[len(commonprefix([previous, text])) :], is_trained))  # noqa: RUF071 - not paths
        previous = text
    return spans
