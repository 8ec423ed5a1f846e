"""Renaming and removal of a record's fields, before its schema is recognized."""

import re
from collections.abc import Collection, Iterable, Mapping

from workers.common.errors import ProgramError
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.text.readers.record import Record, find_field, is_missing

INDEX = re.compile(r"(?<=\[)\d+(?=\])")
OPTIONAL_FIELDS = ("system", "system_prompt", "input", "context", "history", "tools", "reasoning")
"""A column that is renamed to one of these may be null."""


class ColumnMap:
    """Applies `rename_columns` and `ignore_columns`. Like the standard names, theirs match in any case."""

    def __init__(self, renames: Mapping[str, str], ignored: Iterable[str], standard: Collection[str]) -> None:
        self._standard = standard
        self._renames = {old: _fold(new) if _fold(new) in standard else new for old, new in renames.items()}
        self._ignored = {_fold(INDEX.sub("", name)) for name in ignored}
        self._seen: set[str] = set()
        folded = {_fold(name) for name in standard}
        self.fields = frozenset(standard) | ({*map(_fold, renames), *self._ignored} - folded)
        """The names by which a table's header is recognized."""

    def apply(self, record: Record) -> None:
        """Remove the ignored columns, and then rename all others at once, so that two can swap their names."""
        if self._ignored:
            for name in [name for name in record if _fold(name) in self._ignored]:
                self._seen.add(_fold(name))
                del record[name]
        sources = self._select_sources(record)
        for new, old in sources.items():
            if new in self._standard and new not in OPTIONAL_FIELDS and is_missing(record[old]):
                raise record.reject(old, None, Reason.of("text_expects_value", field=new))
        values = {new: record.pop(old) for new, old in sources.items()}
        record.ignored |= {new: record[new] for new in values if find_field(record, (new,))}
        record.update(values)
        record.renamed = sources

    def _select_sources(self, record: Record) -> dict[str, str]:
        """Return the record's own column for each new name."""
        sources: dict[str, str] = {}
        for old, new in self._renames.items():
            matches = [old] if old in record else [name for name in record if _fold(name) == _fold(old)]
            if not matches or matches[0] in sources.values():
                continue
            self._seen.add(_fold(old))
            if new in sources:
                names = {"first": repr(sources[new]), "second": repr(matches[0])}
                raise ProgramError(Reason.of(Code.TEXT_COLUMNS_COLLIDE, where=record.location, field=new, **names))
            sources[new] = matches[0]
        return sources

    def drop_nested(self, record: Record) -> None:
        """Forget the ignored fields of messages, which are named by their key or their path."""
        if not self._ignored:
            return
        for paths in (record.flags, record.ignored):
            for path in list(paths):
                if names := self._ignored & {_fold(INDEX.sub("", path)), _fold(path.rpartition(".")[2])}:
                    self._seen |= names
                    del paths[path]

    def refuse_unread(self, record: Record) -> None:
        """Raise ProgramError if a parsed record was read from other fields than the renamed ones."""
        for new, old in record.renamed.items():
            is_expected = new in self._standard and not new.startswith("system")  # a system message takes precedence
            if is_expected and new not in record.used and find_field(record, (new,)):
                used = ", ".join(map(repr, sorted(record.used)))
                names = {"column": repr(old), "field": new, "used": used}
                raise ProgramError(Reason.of(Code.TEXT_COLUMN_UNREAD, where=record.location, **names))

    def list_absent(self, *, is_complete: bool) -> list[str]:
        """Return the names that no record had. After all records, a column to rename raises ProgramError instead."""
        renamed = [name for name in self._renames if _fold(name) not in self._seen]
        if renamed and is_complete:
            raise ProgramError(Reason.of("text_column_absent", column=repr(renamed[0])))
        return renamed + sorted(self._ignored - self._seen)


def _fold(name: str) -> str:
    return name.strip().lower()
