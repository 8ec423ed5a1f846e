"""The tokens that datasets list twice, as intervals on one axis on which equal tokens have the same position."""

from bisect import bisect_right
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate
from typing import NamedTuple

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.tokens.catalog import Catalog
from workers.tokens.matching import Place


class TokenRange(NamedTuple):
    """A range of the axis, and the file of a source that has these tokens."""

    span: range
    file: str
    source: str
    keeps_overlaps: bool


class Axis:
    """The concatenation of the files that no other file contains."""

    def __init__(self, catalogs: Iterable[Catalog], places: Mapping[str, Place]) -> None:
        sizes = {file.data.name: file.tokens for catalog in catalogs for file in catalog.files}
        self._places = places
        self._starts = dict(zip(sizes, accumulate(sizes.values(), initial=0), strict=False))

    def locate(self, catalog: Catalog, source: str = "") -> list[TokenRange]:
        """Return the pieces of a catalog's files, in their order."""
        starts = (self._find_start(file.data.name) for file in catalog.files)
        return [
            TokenRange(range(start, start + file.tokens), file.data.name, source, catalog.keeps_overlaps)
            for start, file in zip(starts, catalog.files, strict=True)
        ]

    def _find_start(self, name: str) -> int:
        place = self._places.get(name)
        return self._starts[name] if place is None else self._find_start(place.container) + place.offset


class Coverage:
    """A union of pieces. A position belongs to the first piece that has covered it."""

    def __init__(self, pieces: Iterable[TokenRange] = ()) -> None:
        self._pieces: list[TokenRange] = []
        """Disjoint, and in order."""
        self.extend(pieces)

    def extend(self, pieces: Iterable[TokenRange]) -> list[tuple[TokenRange, TokenRange]]:
        """Add pieces. Return each with each part of it that was covered already."""
        repeats = []
        for piece in pieces:
            known = self.intersect(piece.span)
            starts = [piece.span.start, *(each.span.stop for each in known)]
            stops = [*(each.span.start for each in known), piece.span.stop]
            for gap in filter(None, map(range, starts, stops)):
                self._pieces.insert(self._count_before(gap.start), piece._replace(span=gap))
            repeats += [(piece, each) for each in known]
        return repeats

    def intersect(self, span: range) -> list[TokenRange]:
        """Return the covered parts of a range."""
        pieces = self._pieces[self._count_before(span.start) : self._count_before(span.stop) + 1]
        parts = (range(max(each.span.start, span.start), min(each.span.stop, span.stop)) for each in pieces)
        return [each._replace(span=part) for each, part in zip(pieces, parts, strict=True) if part]

    def find_in(self, pieces: Sequence[TokenRange]) -> Iterator[range]:
        """Yield the covered tokens of a dataset, as ranges of its concatenated pieces."""
        for piece, start in zip(pieces, _list_starts(pieces), strict=False):
            shift = start - piece.span.start
            yield from (range(each.span.start + shift, each.span.stop + shift) for each in self.intersect(piece.span))

    def _count_before(self, position: int) -> int:
        return bisect_right(self._pieces, position, key=lambda piece: piece.span.stop)


def select_pieces(pieces: Sequence[TokenRange], spans: Iterable[range]) -> Iterator[TokenRange]:
    """Yield the parts of a dataset's pieces that ranges of its tokens cover."""
    starts = _list_starts(pieces)
    for span in spans:
        for number in range(bisect_right(starts, span.start) - 1, bisect_right(starts, span.stop - 1)):
            piece = pieces[number]
            yield piece._replace(span=piece.span[max(0, span.start - starts[number]) : span.stop - starts[number]])


def _list_starts(pieces: Sequence[TokenRange]) -> list[int]:
    return [*accumulate((len(piece.span) for piece in pieces), initial=0)]


def order_sources(
    catalogs: Mapping[str, Catalog], phases: Iterable[Iterable[str]], validated: Container[str] = ()
) -> list[str]:
    """Return sources by their first phase, then those with validation samples first, and then the larger ones.

    Shared tokens belong to the earlier source, so one that a branch adds changes no sample that has been trained on.
    """
    by_size = sorted(catalogs, key=lambda name: (name not in validated, -catalogs[name].tokens, name))
    weighted = [name for names in map(frozenset, phases) for name in by_size if name in names]
    return [*dict.fromkeys([*weighted, *by_size])]


def explain_repeats(pieces: Sequence[TokenRange]) -> list[Reason]:
    """Return notes on the tokens that one dataset lists twice."""
    repeats = Coverage().extend(pieces)
    if not repeats:
        return []
    piece, other = repeats[0]
    note = Reason.of("tokens_listed_twice", file=piece.file, other=other.file, tokens=_format_total(repeats))
    return [note, Reason.of("tokens_overlap_kept")] if piece.keeps_overlaps else [note]


def explain_shared(sources: Iterable[Sequence[TokenRange]]) -> dict[str, list[Reason]]:
    """Return notes on each source that has tokens of an earlier one."""
    earlier = Coverage()
    notes = {}
    for pieces in sources:
        if shared := _list_shared(pieces, earlier):
            piece, other = shared[0]
            names = {"name": piece.source, "other": other.source}
            files = " = ".join(dict.fromkeys((piece.file, other.file)))
            note = Reason.of("tokens_sources_overlap", files=files, tokens=_format_total(shared), **names)
            effect = Reason.of("tokens_overlap_kept") if piece.keeps_overlaps else None
            notes[piece.source] = [note, effect or Reason.of("tokens_overlap_skipped", **names)]
        earlier.extend(pieces)
    return notes


def check_separate(validation: Iterable[TokenRange], trained: Iterable[TokenRange]) -> list[Reason]:
    """Raise ProgramError if validation files have training tokens. A job of release 0.4.0 gets notes instead."""
    pieces = [*validation]
    notes = []
    for piece, other in _list_shared(pieces, Coverage(trained)) if pieces else ():
        if piece.file == other.file:
            why = Reason.of("tokens_validation_overlap", file=piece.file)
        else:
            why = Reason.of("tokens_validation_copied", file=piece.file, other=other.file)
        if not (piece.keeps_overlaps and other.keeps_overlaps):
            raise ProgramError(why)
        notes = [why, Reason.of("tokens_overlap_kept")]
    return notes


def _format_total(shared: Iterable[tuple[TokenRange, TokenRange]]) -> str:
    return f"{sum(len(part.span) for _, part in shared):,}"


def _list_shared(pieces: Iterable[TokenRange], coverage: Coverage) -> list[tuple[TokenRange, TokenRange]]:
    return [(piece, other) for piece in pieces for other in coverage.intersect(piece.span)]
