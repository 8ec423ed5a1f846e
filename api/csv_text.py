"""CSV formatting that escapes spreadsheet formulas. Every CSV that Muster writes goes through it."""

import csv
import io
import re
from collections.abc import Iterable

FORMULA_STARTS = tuple("=+-@＝＋－＠")
NEGATIVE_NUMBER = re.compile(r"-[0-9]+(\.[0-9]+)?([eE][-+]?[0-9]+)?")


def format_csv(rows: Iterable[Iterable[object]], line_end: str = "\r\n") -> str:
    """Return the rows as lines of CSV. None is an empty cell, and non-finite floats are inf, -inf and nan."""
    return "".join(_format_row(row) + line_end for row in rows)


def _format_row(row: Iterable[object]) -> str:
    # Some Python versions quote only those line breaks that occur in the terminator, so the writer keeps CRLF.
    line = io.StringIO()
    csv.writer(line).writerow(map(_escape_formula, row))
    return line.getvalue().removesuffix("\r\n")


def _escape_formula(cell: object) -> object:
    """Prefix an apostrophe to text that a spreadsheet would evaluate."""
    if not isinstance(cell, str):
        return cell
    is_formula = cell.lstrip().startswith(FORMULA_STARTS) and not NEGATIVE_NUMBER.fullmatch(cell)
    return f"'{cell}" if is_formula else cell
