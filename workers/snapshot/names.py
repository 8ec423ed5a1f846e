"""A journal of the values that a script computed in its first attempt, from which a rerun gets the same file names."""

import contextlib
import json
from pathlib import Path


class FirstValues:
    """One rank's journal. The first value of each key is permanent."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._values: dict[str, str] = {}
        for line in path.read_text().splitlines() if path.exists() else ():
            with contextlib.suppress(ValueError):  # a line cut short by a crash
                self._values.setdefault(*json.loads(line))

    def recall(self, key: str, value: str) -> str:
        """Return a key's first value, which is `value` if no attempt has recorded one."""
        if key not in self._values:
            self._values[key] = value
            # A full disk must not fail the script. A rerun then names its files as after a manual restart.
            with contextlib.suppress(OSError), self._path.open("a") as journal:
                journal.write("\n" + json.dumps([key, value]))
        return self._values[key]
