"""What does an address on a command line mean? As people and providers write it; one that lacks a part is refused.

It must not look whether anything is there.
"""

import re

import typer

from service.control.spec.coercion import seconds


def duration(text: str) -> float:
    """Parse a number of seconds or a duration such as `2h`."""
    try:
        return float(seconds(text))
    except ValueError as error:
        raise typer.BadParameter(str(error)) from error


def database(text: str) -> str:
    """Return a database's address with the driver that Muster has. Empty: SQLite files."""
    if text and "://" not in text:
        raise typer.BadParameter("it must be postgresql://USER:PASSWORD@HOST/NAME")
    return re.sub(r"^postgres(ql)?://", "postgresql+psycopg://", text)


def ray(text: str) -> str:
    """Return the address of Ray's head."""
    if not re.fullmatch(r".+:\d+", text):
        raise typer.BadParameter("it must be HOST:PORT, as head:6379")
    return text
