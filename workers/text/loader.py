"""The implementation of `ctx.text_dataset` and `ctx.records`, which look files up among a program's assets."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from workers.program import Context, Files
from workers.text.dataset import TextData, load_dataset
from workers.text.documents import TextOptions
from workers.text.readers.files import read_records
from workers.text.readers.record import Record
from workers.text.templates import is_template_file


def load_for_program(context: Context, files: Files, tokenizer: Any, options: TextOptions, held_out: Files) -> TextData:
    """Load a dataset from a program's files."""
    if options.template and is_template_file(options.template):
        options = replace(options, template=str(_resolve_path(context, options.template)))
    folder = None if tokenizer is None else _resolve_path(context, getattr(tokenizer, "folder", tokenizer))
    return load_dataset(_resolve_paths(context, files), folder, options, _resolve_paths(context, held_out))


def read_for_program(context: Context, files: Files, fields: Sequence[str]) -> Iterator[Record]:
    """Return an iterator over the records of the files."""
    return read_records(_resolve_paths(context, files), [fields] if isinstance(fields, str) else fields)


def _resolve_paths(context: Context, files: Files) -> list[Path]:
    return [_resolve_path(context, name) for name in ([files] if isinstance(files, str | Path) else files)]


def _resolve_path(context: Context, name: str | Path) -> Path:
    path = Path(str(name))
    return path if path.is_absolute() else Path(str(context.asset(str(name))))
