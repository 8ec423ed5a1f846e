"""The implementation of `ctx.text_dataset` and `ctx.records`, which look files up among a program's assets."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from workers.common.errors import ProgramError
from workers.common.jobfolder.dataset_layout import is_dataset_id
from workers.common.messages.reason import Reason
from workers.common.storage.artifacts.replays import read_request
from workers.common.storage.checkpoints.lineage import Checkpoint, read_summaries
from workers.common.storage.interface import Storage
from workers.common.wire.protocol import Work
from workers.numerics.numeric_class import LEGACY_TEXT, has_legacy_text
from workers.program import Context, Files
from workers.text.columns import ColumnMap
from workers.text.dataset import PromptData, TextData, digest_record_options, load_dataset
from workers.text.documents import TextOptions
from workers.text.readers.files import scan_file
from workers.text.readers.record import Record
from workers.text.skipping import SkippedRecords, is_bad_record
from workers.text.sources import SourceResolver, find_folder
from workers.text.templates import is_template_file
from workers.weights.pretrained.hub import ModelSource


def inherit_legacy_reading(storage: Storage, work: Work, numeric_class: dict[str, str]) -> bool:
    """Return whether a job continues or replays one of release 0.6.0 or earlier, and record that in its numeric class.

    Splitting its packed rows would give it other samples, to which its data position and fingerprints do not apply.
    """
    checkpoints = [entry for entry in read_summaries(storage, work.job) if isinstance(entry, Checkpoint)]
    if checkpoints:
        is_legacy = has_legacy_text(checkpoints[-1].manifest["head"].get("class", {}))
    elif work.replay:
        is_legacy = has_legacy_text(read_request(storage, work.job).numeric_class)
    else:
        is_legacy = work.legacy_text
    if is_legacy:
        numeric_class[LEGACY_TEXT] = "0.6.0"
    return is_legacy


def select_data(
    hub: ModelSource,
    data_paths: Mapping[str, str],
    context: Context,
    files: Files,
    held_out: Files,
    options: TextOptions,
) -> tuple[list[Path], list[Path], TextOptions, list[Reason]]:
    """Return the training and validation files of a program's files, folders and hub ids, the options, and notes."""
    resolver = SourceResolver(hub, options)
    training, validation = (
        [_resolve_source(context, name, data_paths) for name in _list(each)] for each in (files, held_out)
    )
    return *resolver.resolve(training, validation), resolver.notes


def _resolve_source(context: Context, name: str | Path, data_paths: Mapping[str, str]) -> Path | str:
    try:
        return _resolve_path(context, name)
    except ProgramError:
        if folder := find_folder(str(name), data_paths):
            return folder
        if isinstance(name, str) and is_dataset_id(name, Path(str(context.asset(".")))):
            return name
        raise


def load_for_program(
    context: Context, files: Files, tokenizer: Any, options: TextOptions, held_out: Files, *, is_legacy: bool
) -> TextData | PromptData:
    """Load a dataset from a program's files."""
    options = replace(options, is_legacy=is_legacy)
    if options.template and is_template_file(options.template):
        options = replace(options, template=str(_resolve_path(context, options.template)))
    folder = None if tokenizer is None else _resolve_path(context, getattr(tokenizer, "folder", tokenizer))
    return load_dataset(_resolve_paths(context, files), folder, options, _resolve_paths(context, held_out))


def read_for_program(
    context: Context, files: Files, fields: Sequence[str], options: TextOptions, notes: list[str]
) -> Iterator[Record]:
    """Return an iterator over the records of a program's files."""
    return read_records(_resolve_paths(context, files), [fields] if isinstance(fields, str) else fields, options, notes)


def read_records(
    paths: Sequence[Path], fields: Sequence[str], options: TextOptions, notes: list[str]
) -> Iterator[Record]:
    """Yield the records that have all `fields`. When the iteration ends, describe the skipped ones in `notes`."""
    columns = ColumnMap(options.rename_columns, options.ignore_columns, fields)
    skipped = SkippedRecords()
    total = 0
    try:
        for path in paths:
            first_error = None
            is_read = False
            for record in scan_file(path, columns.fields):
                total += 1
                error = _find_error(record, columns, fields)
                if not error:
                    is_read = True
                    yield record
                elif options.skip_bad_records and is_bad_record(error):
                    skipped.add(record, error)
                    first_error = first_error or error
                else:
                    raise error
            if not is_read:
                raise ProgramError(Reason.of("text_all_skipped", file=path.name, why=first_error))
        if absent := columns.list_absent(is_complete=True):
            notes.append(Reason.of("text_columns_absent", fields=", ".join(map(repr, absent))))
    finally:
        notes += [note for note in skipped.describe(total) if note not in notes]


def list_data_marks(options: TextOptions, data: TextData | PromptData | None = None) -> list[str]:
    """Return the additions to the digest of the job's data, which covers only some samples and could miss these."""
    digest = digest_record_options(options)
    marks = [f"record options {digest}"] if digest else []
    if data and data.is_corrected:
        marks.append("corrected text records")
    if data and data.is_corrected_since_0_4:
        marks.append("corrected prompts")
    if data and data.is_corrected_since_0_5:
        marks.append("copied answers removed")
    return marks


def _find_error(record: Record, columns: ColumnMap, fields: Sequence[str]) -> ProgramError | None:
    """Apply the column options, and return why the record is invalid."""
    if record.error:
        return record.error
    try:
        columns.apply(record)
        for field in fields:
            record.require(field)
    except ProgramError as error:
        return error
    return None


def _resolve_paths(context: Context, files: Files) -> list[Path]:
    return [_resolve_path(context, name) for name in _list(files)]


def _list(files: Files) -> list[str | Path]:
    return [files] if isinstance(files, str | Path) else [*files]


def _resolve_path(context: Context, name: str | Path) -> Path:
    path = Path(str(name))
    return path if path.is_absolute() else Path(str(context.asset(str(name))))
