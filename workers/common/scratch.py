"""The folder for a process's temporary files: its working directory, unless a script has taken that over."""

from pathlib import Path

_PINNED: list[Path] = []


def pin_scratch() -> None:
    """Keep using the present working directory. An elastic script's is stored and exported."""
    _PINNED[:] = [Path.cwd()]


def find_scratch() -> Path:
    """Return the folder."""
    return _PINNED[0] if _PINNED else Path.cwd()
