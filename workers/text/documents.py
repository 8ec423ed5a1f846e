"""Conversion of data files to documents: masked token sequences of at most `length` + 1 tokens.

The additional token is only a label. Conversations are truncated, while plain text continues in the next document.
A packed row of token ids has several documents, and a preference pair is one document of two such sequences.
"""

import reprlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import chain, pairwise, repeat, zip_longest
from pathlib import Path
from typing import Any

import numpy as np
import xxhash

from workers.common.errors import ProgramError
from workers.common.jobfolder.dataset_layout import Span
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason, kinds_in
from workers.common.wire.progress import STARTUP
from workers.text.chat import (
    REPEATED_THINK_BLOCK,
    ChatRenderer,
    Rendering,
    list_omitted_reasoning,
    subtract_empty_think_blocks,
    subtract_unopened_think_blocks,
)
from workers.text.chat_settings import (
    VARIABLES_FIELD,
    ChatSettings,
    list_unread_variables,
    parse_variables,
    read_settings,
)
from workers.text.columns import INDEX, ColumnMap
from workers.text.copied_answers import CopiedAnswers, describe_copies, ends_with_copy
from workers.text.copied_columns import drop_copied_columns, mark_copied_columns
from workers.text.loss_flags import VERL_FLAG, collect_unused_fields, list_likely_flags
from workers.text.preferences import PREFERENCE_FIELDS, parse_preference
from workers.text.prompts import FIELD_NOTES
from workers.text.readers.decoding import read_chunks
from workers.text.readers.files import detect_format, has_tabbed_rows, reading, scan_file
from workers.text.readers.record import Record, find_field, slice_records
from workers.text.sandbox import TemplateSandbox
from workers.text.schemas import (
    FIELDS,
    TARGET_FIELDS,
    Conversation,
    Message,
    list_filled,
    parse_record,
)
from workers.text.skipping import SkippedRecords, is_bad_record
from workers.text.templates import select_template
from workers.text.threads import Task, open_pool
from workers.text.tokenized import check_ids, read_documents
from workers.text.tokenizer import Tokenizer, Tokens, unmask

MAX_IGNORED_FIELDS = 20
MORE_FIELDS = "..."
MAX_NAME_CHARACTERS = 60
MAX_TOKEN_CHARACTERS = 512
"""Upper bound on the mean token length, used to skip text that truncation would discard."""
Document = Tokens | tuple[Tokens, ...] | ProgramError
"""One sequence, a preference pair, or the reason why a bad record has neither."""


@dataclass(frozen=True, slots=True)
class TextOptions:
    """The options of `ctx.text_dataset`."""

    length: int
    pack: bool = True
    validation: float = 0.0
    template: str | None = None
    vocab_size: int | None = None
    shrink: bool = False
    min_packed_samples: int = 0
    group_duplicates: bool = False
    strict: bool = False
    columns: dict[str, str] = field(default_factory=dict)
    """Required fields that are also read under a standard name. Programs of 0.3.0 rely on both names being read."""
    pairs: bool = False
    mask_empty_think: bool = False
    rename_columns: dict[str, str] = field(default_factory=dict)
    ignore_columns: tuple[str, ...] = ()
    skip_bad_records: bool = False
    prompts: bool = False
    max_validation: int | None = None
    system: str | None = None
    chat_template_kwargs: Mapping[str, Any] | None = None
    """If it is None, only prompts use their column of this name, so that stored jobs keep their tokens."""
    pack_length: int | None = None
    """The most tokens of a pack that is sized for a step of `packs_per_step`, instead of by `length`."""
    packs_per_step: int = 1
    is_legacy: bool = False
    """Whether to read the records as release 0.6.0 did, so that a job of that release keeps its samples."""
    dataset_config: str | None = None
    split: str | None = None
    eval_split: str | None = None
    spans: tuple[Span | None, ...] = ()
    """The records of each training file and then each validation file, if the splits select only some."""

    @property
    def chat_settings(self) -> ChatSettings:
        """The defaults of each conversation."""
        return read_settings({"system": self.system, VARIABLES_FIELD: self.chat_template_kwargs})

    def map_columns(self) -> ColumnMap:
        """Return the mapping of a record's columns to the fields of the schemas."""
        standard = PREFERENCE_FIELDS if self.pairs or self.prompts else FIELDS
        renames = self.rename_columns
        return ColumnMap(renames, self.ignore_columns, standard | {"reasoning"} if renames else standard)

    def __post_init__(self) -> None:
        """Validate the values, which usually come from a job's untyped `params`."""
        limit = 1 if self.max_validation is None else self.max_validation
        checks = {
            "length": (type(self.length) is int and self.length >= 1, "1, 2, 3, ..."),
            "pack": (self.pack in (True, False), "true | false"),
            "pairs": (not (self.pairs and self.pack), "false, or pack=False"),
            "prompts": (not (self.prompts and (self.pack or self.pairs)), "false, or pack=False and pairs=False"),
            "min_packed_samples": (type(self.min_packed_samples) is int, "0, 1, 2, ..."),
            "validation": (type(self.validation) in (int, float) and 0 <= self.validation < 1, "0 <= validation < 1"),
            "max_validation": (type(limit) is int and limit >= 1, "None, 1, 2, 3, ..."),
            "rename_columns": (_are_names(chain(*self.rename_columns.items())), '{"old name": "new name", ...}'),
            "ignore_columns": (_are_names(self.ignore_columns), '["name", ...]'),
            "skip_bad_records": (self.skip_bad_records in (True, False), "true | false"),
        }
        for name, (is_valid, expected) in checks.items():
            if not is_valid:
                value = repr(getattr(self, name))
                raise ProgramError(Reason.of("text_option", field=name, value=value, expected=expected))


@dataclass(slots=True)
class Summary:
    """The outcome of tokenization. `warnings` counts records by message code, and `examples` locates the first."""

    records: int = 0
    documents: int = 0
    tokens: int = 0
    trained_tokens: int = 0
    longest: int = 0
    held_out: int = 0
    """The number of documents in the validation files, which come last."""
    warnings: dict[str, int] = field(default_factory=dict)
    examples: dict[str, tuple[str, int, bool]] = field(default_factory=dict)
    chat_template: str | None = None
    stop_tokens: dict[str, int] = field(default_factory=dict)
    ignored_fields: list[str] = field(default_factory=list)
    ignored_flags: list[str] = field(default_factory=list)
    ignored_beside_tokens: list[str] = field(default_factory=list)
    files: dict[str, int] = field(default_factory=dict)
    """The number by which the documents' locations refer to each file."""
    skipped: SkippedRecords = field(default_factory=SkippedRecords)
    absent_columns: list[str] = field(default_factory=list)
    is_template_replaced: bool = False
    """Whether `chat_template` takes the place of a different template of the model."""
    is_corrected: bool = False
    is_corrected_since_0_4: bool = False
    noted_fields: dict[str, list[str]] = field(default_factory=dict)
    """The fields that each of FIELD_NOTES names."""
    ignored_variables: list[str] = field(default_factory=list)
    copied_answers: dict[str, CopiedAnswers] = field(default_factory=dict)
    """By file name."""
    columns: list[str] = field(default_factory=list)
    """The fields that reward functions get with each prompt."""
    unread_columns: list[str] = field(default_factory=list)
    """The columns that reach neither the model nor a built-in reward."""
    answer_columns: dict[str, int] = field(default_factory=dict)
    """The number of records whose expected answer is in each column."""

    def count_record(self, record: Record) -> None:
        """Count a record and its warnings."""
        self.records += 1
        self.is_corrected |= record.is_corrected
        self.is_corrected_since_0_4 |= record.is_corrected_since_0_4
        self.copied_answers.setdefault(record.file, CopiedAnswers()).add(record)
        for code in record.warnings:
            self.warn(code, record)
        for code, list_fields in FIELD_NOTES.items():
            if names := list_fields(record):
                self.warn(code, record)
                add_names(self.noted_fields.setdefault(code, []), names)

    def count_document(self, record: Record, sequences: Sequence[Tokens], length: int) -> bool:
        """Count a document, and return whether each of its sequences has a token to train on after truncation."""
        kept = [int(np.count_nonzero(tokens[1 : length + 1] >= 0)) for tokens in sequences]
        if any((tokens[length + 1 :] >= 0).any() for tokens in sequences):
            self.warn("text_truncated" if all(kept) else Code.TEXT_DROPPED_LONG, record)
        elif not all(kept):
            self.warn(Code.TEXT_DROPPED_EMPTY, record)
        if all(kept):
            self.documents += 1
            self.tokens += sum(min(len(tokens), length) for tokens in sequences)
            self.trained_tokens += sum(kept)
            self.longest = max(self.longest, *map(len, sequences))
        return all(kept)

    def warn(self, code: str, record: Record) -> None:
        """Count a record that is not trained on in full, or probably not as intended."""
        self.warnings[code] = self.warnings.get(code, 0) + 1
        self.examples.setdefault(code, (record.file, record.number, record.is_row))

    def add_ignored(self, record: Record) -> None:
        """Remember the names of a record's ignored fields."""
        add_names(self.ignored_fields, record.ignored)
        add_names(self.ignored_flags, record.flags)

    def describe_warnings(self, length: int) -> list[Reason]:
        """Return one message per kind of warning."""
        places = {code: Record({}, *example).location for code, example in self.examples.items()}
        details = {code: {"fields": ", ".join(map(_quote, names))} for code, names in self.noted_fields.items()}
        details["text_variables_off"] = {"empty": "'{}'"}
        notes = describe_copies(self.copied_answers.values())
        notes += [
            Reason.of(code, count=count, total=self.records, length=length, where=places[code], **details.get(code, {}))
            for code, count in self.warnings.items()
        ]
        named = {
            "text_fields_ignored": self.ignored_fields,
            "text_token_fields_ignored": self.ignored_beside_tokens,
            "text_flags_ignored": self.ignored_flags,
            "prompts_fields_unread": self.unread_columns,
            "text_variables_ignored": self.ignored_variables,
            "text_columns_absent": self.absent_columns,
        }
        notes += [Reason.of(code, fields=", ".join(map(_quote, names))) for code, names in named.items() if names]
        return self.skipped.describe(self.records) + notes


class DocumentEncoder(ExitStack):
    """Tokenizes files. As a context manager, it stops its threads and template processes on exit."""

    def __init__(self, folder: Path | None, options: TextOptions, threads: int = 1) -> None:
        super().__init__()
        self._settings = options.chat_settings
        self._pool = self.enter_context(open_pool(threads))
        self._folder = folder
        self._options = options
        self._columns = options.map_columns()
        self._renderers: dict[str, ChatRenderer] = {}
        self.summary = Summary()
        self.is_complete = True

    @cached_property
    def tokenizer(self) -> Tokenizer:
        """The tokenizer, loaded on first use: pre-tokenized data needs none."""
        return Tokenizer(self._folder)

    def encode_splits(
        self, training: Sequence[Path], validation: Sequence[Path], limit: int | None = None
    ) -> Iterator[tuple[Record, Tokens]]:
        """Yield the documents of both lists of files. Raise ProgramError if the files of one have none."""
        trained: set[int] = set()
        files = [*zip_longest((*training, *validation), self._options.spans)]
        for paths in filter(None, (files[: len(training)], files[len(training) :])):
            before = self.summary.documents
            is_validation = before > 0  # the training files come first, and cannot be without documents
            reported = None
            for record, tokens in self._encode_files(paths, limit):
                if is_validation:
                    is_counted = record is reported and not record.is_packed
                    if not is_counted and hash_document(tokens, self._options) in trained:
                        self.summary.warn("text_validation_overlap", record)
                        reported = record
                elif validation:
                    trained.add(hash_document(tokens, self._options))
                yield record, tokens
            if self.summary.documents == before:
                why = self.summary.describe_warnings(self._options.length)
                if is_validation:
                    raise ProgramError(Reason.of("text_no_validation", why=why))
                raise ProgramError(Reason.of("text_no_samples", why=why))
            self.summary.held_out = self.summary.documents - before if is_validation else 0
        # Earlier releases skipped the records whose tool calls the template could not render.
        converts_calls = any(renderer.sandbox.has_converted_calls for renderer in self._renderers.values())
        self.summary.is_corrected_since_0_4 |= self._options.skip_bad_records and converts_calls
        self.summary.absent_columns = self._columns.list_absent(is_complete=self.is_complete)
        has_no_conversation = self.is_complete and not self._renderers
        if self._settings and has_no_conversation:
            raise ProgramError(Reason.of("text_settings_need_chats"))

    def _encode_files(
        self, paths: Iterable[tuple[Path, Span | None]], limit: int | None
    ) -> Iterator[tuple[Record, Tokens]]:
        """Yield the documents of all files. Leave a file after `limit` candidates, once any document was kept."""
        summary = self.summary
        before = self.summary.documents
        for path, span in paths:
            previous = None
            first_error = None
            for index, (record, document) in enumerate(self._encode_file(path, span)):
                is_past_limit = limit is not None and index >= limit
                if is_past_limit and summary.documents > before:
                    self.is_complete = False
                    break
                if isinstance(document, ProgramError):
                    self._skip_record(record, document)
                    first_error = first_error or document
                    continue
                if record is not previous:
                    self._count_record(record)
                elif record.is_packed:  # the notes on truncated and dropped records count its documents
                    summary.records += 1
                previous = record
                stored = self._keep_document(record, document if isinstance(document, tuple) else (document,))
                if stored is not None:
                    yield record, stored
            else:
                if first_error and previous is None:
                    raise ProgramError(Reason.of("text_all_skipped", file=path.name, why=first_error))

    def _count_record(self, record: Record) -> None:
        if self._settings and not record.is_conversation:
            record.warnings.append("text_settings_unused")
        self.summary.count_record(record)

    def _keep_document(self, record: Record, sequences: Sequence[Tokens]) -> Tokens | None:
        """Count a document, and return its stored form, or None if it is dropped."""
        length = self._options.length
        if self._options.vocab_size is not None:
            for tokens in sequences:
                self._check_ids(record, unmask(tokens))
        if not self.summary.count_document(record, sequences, length):
            return None
        if self._options.pairs and np.array_equal(sequences[0], sequences[1]):
            self.summary.warn("text_pair_equal", record)
        kept = [tokens[: length + 1] for tokens in sequences]
        return join_pair(*kept) if self._options.pairs else kept[0]

    def _skip_record(self, record: Record, error: ProgramError) -> None:
        if not self._options.skip_bad_records:
            raise ProgramError(Reason.of("text_bad_record", why=error)) from error
        self.summary.records += 1
        self.summary.skipped.add(record, error)
        # Earlier releases kept such a record if the template had rendered the feature in one before it.
        self.summary.is_corrected_since_0_4 |= Code.TEXT_TEMPLATE_OMITS in kinds_in(Reason.from_error(error))

    def _encode_file(self, path: Path, span: Span | None) -> Iterator[tuple[Record, Document]]:
        needs_records = self._options.pairs or self._options.prompts
        match detect_format(path, self._columns.fields):
            case "npy" if not needs_records:
                yield from self._read_array(path)
            case "text" if not needs_records:
                with reading(path):
                    record = Record({}, path.name, 1)
                    if has_tabbed_rows(path):
                        record.warnings.append("text_table_as_text")
                    windows = self._cut_windows(self.tokenizer.encode_text(read_chunks(path), self._pool))
                    yield from zip(repeat(record), windows)
            case _:
                yield from self._pool.chain(self._read_tasks(path, span))

    def _read_tasks(self, path: Path, span: Span | None) -> Iterator[Task[tuple[Record, Document]]]:
        records = scan_file(path, self._columns.fields, parses_json=not self._options.is_legacy)
        records = slice_records(records, *span) if span else records
        for record in mark_copied_columns(records, self._options.map_columns(), prefers_prompt=self._options.prompts):
            try:
                size, documents = self._prepare_record(record)
            except ProgramError as error:
                if not is_bad_record(error):
                    raise
                size = 0
                documents = [error]
            record.clear()  # many records wait for the pool, and their unused fields may be large
            record.ignored.clear()
            record.structs.clear()
            yield size, zip(repeat(record), documents)

    def _prepare_record(self, record: Record) -> Task[Document]:
        if record.error:
            raise record.error
        record.is_legacy = self._options.is_legacy
        self._columns.apply(record)
        record.update({standard: record.require(name) for name, standard in self._options.columns.items()})
        return self._prepare_fields(record)

    def _prepare_fields(self, record: Record) -> Task[Document]:
        drop_copied_columns(record)
        if self._options.pairs:
            return self._prepare_pair(record)
        if record.get("input_ids") not in (None, ""):
            return self._prepare_tokens(record)
        content = parse_record(record)
        variables = self._read_variables(record) if isinstance(content, Conversation) else {}
        self._check_unused(record)
        self.summary.add_ignored(record)
        if isinstance(content, Conversation):
            return self._prepare_chat(record, content, variables)
        if any(name.strip().lower() in TARGET_FIELDS and find_field(record, (name,)) for name in record):
            record.warnings.append("text_target_ignored")
        return len(content), self._cut_windows(self.tokenizer.encode_text([content]))

    def _prepare_tokens(self, record: Record) -> Task[Document]:
        documents = read_documents(record, self._options.vocab_size)
        self._check_unused(record, "text_token_flag")
        # Also fields that look like metadata: `seq_idx` or `document_id` could mark a row's documents.
        unread = [*record.ignored, *(name for name in list_filled(record, tuple(record)) if name not in record.used)]
        unread.sort(key=lambda name: not isinstance(record.get(name), list))  # lists may have a value for each token
        add_names(self.summary.ignored_beside_tokens, unread)
        return sum(map(len, documents)), documents

    def _prepare_pair(self, record: Record) -> Task[Document]:
        conversations = parse_preference(record, is_plain=self._options.template == "plain")
        variables = self._read_variables(record)
        self._check_unused(record)
        self.summary.add_ignored(record)
        sizes, documents = zip(*(self._prepare_chat(record, each, variables) for each in conversations), strict=True)
        record.warnings[:] = dict.fromkeys(record.warnings)  # they count records
        return sum(sizes), zip(*documents, strict=True)

    def _read_variables(self, record: Record) -> dict[str, Any]:
        if self._options.chat_template_kwargs is not None:
            return parse_variables(record)
        if find_field(record, (VARIABLES_FIELD,)):
            record.used.add(VARIABLES_FIELD)
            record.warnings.append("text_variables_off")
        return {}

    def _apply_settings(
        self, record: Record, renderer: ChatRenderer, messages: list[Message], variables: Mapping[str, Any]
    ) -> tuple[list[Message], dict[str, Any]]:
        """Return the messages with the job's system prompt, and the record's variables that the template reads."""
        record.warnings += self._settings.list_overrides(messages, variables)
        unread = list_unread_variables(renderer.sandbox, variables)
        add_names(self.summary.ignored_variables, unread)
        read = {name: value for name, value in variables.items() if name not in unread}
        return self._settings.add_system(messages), read

    def _check_unused(self, record: Record, code: str = "text_unknown_flag") -> None:
        collect_unused_fields(record)
        self._columns.drop_nested(record)
        if self._options.strict:
            self._columns.refuse_unread(record)
            for path in list_likely_flags(record):
                value = reprlib.repr(record.flags[path])
                if path.endswith(f".{VERL_FLAG}") and record.flags[path] in (0, 1):
                    code = "text_flags_conflict"
                raise ProgramError(Reason.of(code, where=record.location, field=path, value=value))

    def _cut_windows(self, segments: Iterable[list[int]]) -> Iterator[Tokens]:
        """Yield windows that overlap by one token, so that every token after the first is a label exactly once."""
        length = self._options.length
        pending = np.empty(0, np.int32)
        for ids in segments:
            pending = np.concatenate([pending, np.array(ids, np.int32)])
            while len(pending) > length + 1:
                yield pending[: length + 1]
                pending = pending[length:]
        yield pending

    def _prepare_chat(self, record: Record, conversation: Conversation, variables: Mapping[str, Any]) -> Task[Tokens]:
        record.is_conversation = True
        if not any(conversation.trained):
            return 0, [np.empty(0, np.int32)]
        renderer = self._open_renderer(record, has_tools=bool(conversation.tools))
        messages, variables = self._apply_settings(record, renderer, conversation.messages, variables)
        conversation = replace(conversation, messages=messages)
        try:
            renderer = renderer.with_variables(variables)
            record.is_corrected |= renderer.moves_reasoning(conversation)
            rendering = renderer.render(conversation)
        except ProgramError as error:
            raise ProgramError(Reason.of("text_in_record", where=record.location, why=error)) from error
        self._check_rendering(record, conversation, rendering, renderer.prefill)
        self._check_messages(record, messages, renderer.stop_text)
        text = rendering.text
        spans = rendering.spans
        limit = MAX_TOKEN_CHARACTERS * (self._options.length + 2)
        if spans[-1][1] > limit:
            spans = [*spans, (limit - 1, limit)]  # stands for the skipped answers, so that they count as truncated
        if self._options.mask_empty_think:
            spans = subtract_empty_think_blocks(text, spans)
            unopened = subtract_unopened_think_blocks(text, spans)
            record.is_corrected_since_0_4 |= unopened != spans
            spans = unopened
        return len(text), map(self.tokenizer.encode_chat, [text[:limit]], [spans])

    def _check_rendering(self, record: Record, conversation: Conversation, rendering: Rendering, prefill: str) -> None:
        """Count a conversation whose answers the template shortens, or starts otherwise than in generation."""
        *earlier, last = list_omitted_reasoning(conversation, rendering.text)
        if last or any(earlier):
            record.warnings.append("text_reasoning_omitted" if last else "text_earlier_reasoning_omitted")
        if rendering.omits_call_text:
            record.warnings.append("text_call_text_omitted")
        if prefill not in rendering.text:
            record.warnings.append("text_prefill_omitted")
        if REPEATED_THINK_BLOCK.search(rendering.text):
            record.warnings.append("text_think_repeated")

    def _check_messages(self, record: Record, messages: list[Message], stop: str) -> None:
        """Count a conversation with missing or consecutive messages, or one that already has a template's tokens."""
        needs_answer = not self._options.prompts
        record.has_copied_answer |= needs_answer and ends_with_copy(messages)
        if any(message["role"] == "user" and not message["content"].strip() for message in messages):
            record.warnings.append("text_empty_prompt")
        if any(first["role"] == second["role"] == "assistant" for first, second in pairwise(messages)):
            record.warnings.append("text_consecutive_answers")
        if needs_answer and messages[-1]["role"] == "user":
            record.warnings.append("text_unanswered")
        roles = ("assistant",) if self._options.template == "plain" else ("assistant", "user", "system")
        if any(message["role"] in roles and stop in message["content"] for message in messages):
            record.warnings.append("text_preformatted")

    def _open_renderer(self, record: Record, has_tools: bool) -> ChatRenderer:
        tokenizer = self.tokenizer
        template = self._options.template
        source = select_template(template, tokenizer.templates, has_tools, adds_bos=bool(tokenizer.prefix))
        if source not in self._renderers:
            defaults = {"tools": None, "documents": None, "add_generation_prompt": False}
            variables = {**tokenizer.special_tokens, **defaults, **self._settings.variables}
            sandbox = self.enter_context(closing(TemplateSandbox(source, variables)))
            self._settings.check_template(sandbox, is_answered=not self._options.prompts)
            self._renderers[source] = ChatRenderer(sandbox, tokenizer.added_tokens, tokenizer.list_eos_ids())
            self.summary.stop_tokens = {item.stop_text: item.stop_token for item in self._renderers.values()}
        own = tokenizer.templates.get("default")
        keeps_own = own and record.is_formatted  # whole texts teach no format that the export would need
        if template and not keeps_own:
            self.summary.chat_template = source
            self.summary.is_template_replaced = own not in (None, source)
        return self._renderers[source]

    def _read_array(self, path: Path) -> Iterator[tuple[Record, Tokens]]:
        """Yield the rows of a matrix, or the complete windows of `length` + 1 tokens of a flat array."""
        with reading(path, ValueError):
            array = np.asarray(np.load(path, mmap_mode="r"))
        shape = str(array.shape)
        width = self._options.length + 1
        if array.ndim == 1 or array.shape[:-1] == (1,):
            array = array.ravel()[: array.size - array.size % width].reshape(-1, width)
        is_integer_matrix = array.dtype.kind in "iu" and array.ndim == 2
        if not is_integer_matrix or not array.size:
            raise ProgramError(Reason.of("text_array", file=path.name, dtype=str(array.dtype), shape=shape, size=width))
        for number, row in enumerate(array, 1):
            STARTUP.advance("tokenizing", row.nbytes)
            record = Record({}, path.name, number, is_row=True)
            yield record, self._check_ids(record, row)

    def _check_ids(self, record: Record, ids: Any) -> Tokens:
        return check_ids(record, ids, self._options.vocab_size)


def hash_document(document: Tokens, options: TextOptions) -> int:
    """Return a hash of the token ids, whichever of them are trained on, and whatever a prompt's columns are."""
    tokens = split_pair(document)[0] if options.prompts else document
    return xxhash.xxh3_64_intdigest(unmask(tokens).tobytes())


def join_pair(chosen: Tokens, rejected: Tokens) -> Tokens:
    """Return the stored form of a pair: the length of the first sequence, and then both."""
    return np.concatenate([[len(chosen)], chosen, rejected], dtype=np.int32)


def split_pair(document: Tokens) -> list[Tokens]:
    """Return the sequences that `join_pair` got."""
    return np.split(document[1:], document[:1])


def _are_names(names: Iterable[object]) -> bool:
    return all(isinstance(name, str) and name.strip() for name in names)


def add_names(names: list[str], paths: Iterable[str]) -> None:
    """Remember the first distinct names of fields, without their list indices, and whether there are more."""
    for name in (INDEX.sub("", path) for path in paths):
        if name not in names and len(names) <= MAX_IGNORED_FIELDS:
            names.append(name if len(names) < MAX_IGNORED_FIELDS else MORE_FIELDS)


def _quote(name: str) -> str:
    return name if name == MORE_FIELDS else repr(name[:MAX_NAME_CHARACTERS])
