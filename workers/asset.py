"""The path type returned by `ctx.asset`. It is also a str, because MindSpore's readers accept only strings."""

from pathlib import Path
from typing import Any


class Asset(str):
    """A str that programs may use like a Path as well. Only `replace` is that of str, and renames no file."""

    __slots__ = ()

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        """Pass for a Path in isinstance too."""
        return type(Path())

    def __getattr__(self, name: str) -> Any:
        return getattr(Path(str(self)), name)

    def __truediv__(self, name: str | Path) -> "Asset":
        return Asset(Path(str(self)) / name)

    def __reduce__(self) -> tuple[type[Path], tuple[str]]:
        """Become a plain Path in other processes, which may not know this module."""
        return Path, (str(self),)

    def __deepcopy__(self, memo: dict[int, Any]) -> "Asset":
        return self
