"""The implementation of `ctx.cache`, which prepares a program's data once per node.

Global RNGs are reseeded, so that their state is the same after a cache hit and a miss.
"""

import random
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from workers.data.cache import Writer, cached_folder
from workers.data.digests import code_digest
from workers.data.seeding import GENERATOR_MONITOR, seed_sample


def open_user_cache(code: Path, name: str, files: Sequence[Path], write: Writer, options: Mapping[str, Any]) -> Path:
    """Return the folder that `write` fills. Its name and the program's source are part of the key."""

    def write_isolated(folder: Path) -> None:
        seed_sample(0)
        with GENERATOR_MONITOR.aside():
            write(folder)

    next_seed = random.getrandbits(64)
    function = getattr(write, "func", write)  # of a partial
    source = [code_digest(code, "*.py"), *(getattr(function, item, "") for item in ("__module__", "__qualname__"))]
    key = {"code": source, "names": [file.name for file in files], "options": dict(options)}
    folder = cached_folder(name, files, key, write_isolated)
    seed_sample(next_seed)
    return folder
