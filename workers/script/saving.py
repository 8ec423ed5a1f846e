"""One rank's part in a script's checkpoints: the tensors that differ between ranks, and a share of the others."""

import time
from collections.abc import Collection, Mapping

import numpy as np

from workers.common.storage.checkpoints.checkpoint import Save, Saver, assign, should_postpone
from workers.common.storage.checkpoints.lineage import Checkpoint, read_summaries
from workers.common.storage.retrying import poll_intervals
from workers.numerics.state import Array
from workers.script.agreement import Gather
from workers.script.attempt import Attempt

POLL_SECONDS = 0.05


def select_piece(arrays: Mapping[str, Array], shared: Collection[str], writer: int, writers: int) -> dict[str, Array]:
    """Return what a writer stores, by its name in the checkpoint. `shared`: the arrays that all writers hold."""
    assigned = assign({name: arrays[name].nbytes for name in shared}, writers)[writer]
    prefix = f"rank-{writer}/" if writer else ""
    own = {prefix + name: value for name, value in arrays.items() if name not in shared}
    return {name: arrays[name] for name in assigned} | own


class ScriptSaver:
    """Writes checkpoints in the background, and reports them to the host."""

    def __init__(self, attempt: Attempt, gather: Gather) -> None:
        self._attempt = attempt
        self._gather = gather
        warn = attempt.channel.report_storage_error
        self._saver = Saver(attempt.storage, self._report_published, warn, attempt.upload_files)
        self._saver.reserve_numbers(attempt.work.job, max(attempt.start.number, attempt.plan.last_number))
        self.last: Save | None = None

    def should_postpone(self) -> bool:
        """Agree on whether a rank is still writing the previous checkpoint, which would block the next one."""
        backlogs = self._gather(np.array([self._saver.check_backlog()], np.float32))
        return should_postpone(map(int, backlogs.flat))

    def begin(self, save: Save, piece: Mapping[str, Array]) -> None:
        """Start writing the result of `select_piece`."""
        self.last = save
        self._saver.begin(save, piece)

    def wait(self) -> int:
        """Wait until rank 0 has published the latest checkpoint, and return its number, or 0 if there is none."""
        self._saver.wait()
        intervals = poll_intervals(self._attempt.storage, POLL_SECONDS)
        while (save := self.last) is not None:
            for entry in read_summaries(self._attempt.storage, save.job):
                if isinstance(entry, Checkpoint) and (entry.generation, entry.step) == (save.generation, save.step):
                    return entry.number
            time.sleep(next(intervals))
        return 0

    def _report_published(self, save: Save, number: int) -> None:
        """Called by the saver's thread."""
        self._attempt.channel.update_report(saved_step=save.step)
        self._attempt.channel.report_checkpoint(save.generation, save.step, number)
