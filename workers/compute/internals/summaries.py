"""The private parts of `SummaryRecord`, through which an elastic script writes its summaries without a second process.

MindSpore forks a writer on every rank, which polls without a pause and never confirms a flush. Its records could
therefore not be stored with the callbacks' state.
"""

import re
import threading
import time
import weakref
from pathlib import Path
from typing import Any

from mindspore.train import SummaryCollector
from mindspore.train.summary import _writer_pool, summary_record

COLLECTOR_STATE = (
    "_first_step",
    "_has_saved_graph",
    "_has_saved_custom_data",
    "_tensor_collect_range",
    "_model_params_file_map",
)
"""The attributes of `SummaryCollector` that change during training."""
FILE_TIME = re.compile(r"(?<=\.summary\.)\d+")
_OPEN = weakref.WeakSet["DirectWriter"]()


class DirectWriter:
    """Takes the place of MindSpore's `WriterPool`, and runs that class's own code for the files in the caller."""

    _writers = _writer_pool.WriterPool._writers
    _write = _writer_pool.WriterPool._write

    def __init__(
        self, base_dir: str, max_file_size: int | None, _processes: int, raise_exception: bool, **filedict: str
    ) -> None:
        self._base_dir = str(Path(base_dir).absolute())
        self._max_file_size = max_file_size
        self._raise_exception = raise_exception
        self._filedict = filedict
        self._writers_: list[Any] | None = None
        self._lock = threading.RLock()
        _OPEN.add(self)

    def write(self, data: dict[str, Any]) -> None:
        """Write one step's records."""
        with self._lock:
            if self._writers_ is None:
                self._filedict = {plugin: self._choose_name(name) for plugin, name in self._filedict.items()}
            for plugin, packed in _writer_pool._pack_data(data, time.time()):
                self._write(plugin, packed)

    def _choose_name(self, name: str) -> str:
        """Date a file after those of earlier leaders. Readers sort by that time, and an equal name would empty one."""
        found = (FILE_TIME.search(path.name) for path in Path(self._base_dir).glob(f"*_{name.rpartition('_')[2]}"))
        earliest = max((int(each[0]) + 1 for each in found if each), default=0)
        return FILE_TIME.sub(lambda second: str(max(int(second[0]), earliest)), name)

    def flush(self) -> None:
        """Complete the writes so far."""
        with self._lock:
            for writer in self._writers_ or ():
                writer.flush()

    def close(self) -> None:
        """Close the files. A later record begins new ones."""
        with self._lock:
            for writer in self._writers_ or ():
                writer.close()
            self._writers_ = None

    def join(self) -> None:
        """Do nothing: there is no process to wait for."""


def probe_collector() -> bool:
    """Return whether `SummaryCollector` sets the attributes of its state. Creating one would create its folder."""
    return set(COLLECTOR_STATE) <= set(SummaryCollector.__init__.__code__.co_names)


def write_summaries_directly() -> None:
    """Make every later `SummaryRecord` use a `DirectWriter`."""
    summary_record.WriterPool = DirectWriter


def flush_summaries() -> None:
    """Complete the writes of all summaries."""
    for writer in [*_OPEN]:
        writer.flush()


def close_summaries() -> None:
    """Close the files of all summaries."""
    for writer in [*_OPEN]:
        writer.close()
