"""The spare process of spare.py: `python -m ... FOLDER HIDES_OUTPUTS RANK_PID`. It writes a ruling, or null."""

import os
import pickle
import signal
import sys
from pathlib import Path
from typing import NoReturn

import msgspec

from workers.common.messages.codes import Code
from workers.common.messages.compact import compact
from workers.common.processes import end_with_parent
from workers.compute.internals.communication import intercept_init, join_through_store, restrict_stores
from workers.compute.script import running
from workers.compute.script.bindings import Bindings
from workers.compute.script.compilations import Compiler
from workers.compute.script.device import bind_device
from workers.compute.script.fast_forward.recording import Recording
from workers.script.attempt import Ruling
from workers.script.fast_forward.checkpoints import check_resume, decode_state
from workers.script.fast_forward.files import LoopFiles
from workers.script.fast_forward.log import Event, read_log
from workers.script.fast_forward.spare import REQUEST, RESULT
from workers.script.rank_environment import RENDEZVOUS_TIMEOUT_SECONDS
from workers.script.witness import Samples, sample_state
from workers.snapshot.files import FileTracker
from workers.snapshot.streams import OPEN_STREAMS


class Trial:
    """Fast-forwards a script to a checkpoint, and trains on to its witness."""

    def __init__(self, folder: Path, *, hides_outputs: bool) -> None:
        self._folder = folder
        self._hides_outputs = hides_outputs
        self._rank = int(os.environ["RANK_ID"])
        self._ranks = int(os.environ["RANK_SIZE"])
        self._address = os.environ["MS_SCHED_HOST"], int(os.environ["MS_SCHED_PORT"])
        request = pickle.loads((folder / REQUEST).read_bytes())  # noqa: S301 - the parent's file
        self._job, self._argv, self.is_forced, workdir, store, shared, state, self._arrays = request
        self._saved = decode_state(state)
        self._tracker = FileTracker(Path(workdir), Path(store), self._rank)
        self._files = LoopFiles(self._tracker, folder, list(map(Path, shared)))
        self._compiler = Compiler(Bindings())
        self._recording = Recording(self, self._compiler, self._saved.script, read_log(Path(store), self._saved.log))
        self._samples: Samples = {}

    def run(self) -> NoReturn:
        """Run the script as a rank does."""
        workdir = self._tracker.workdir
        self._compiler.install()
        bind_device("cpu", 0)
        if self._ranks > 1:
            restrict_stores(self._address[1], lambda: os._exit(1))
            intercept_init(lambda _: self._join())
        running.set_up_environment(workdir, has_path=True)
        running.seed_generators(self._job, self._rank, is_resumable=True)
        OPEN_STREAMS.install()
        self._files.install()
        self._files.enter_view(self._saved.files, hides_outputs=self._hides_outputs, refuse=self.refuse)
        self._recording.install()
        try:
            running.run(self._argv, workdir)
        except (OSError, MemoryError):  # the rank may hold a port or a lock
            self._exit(None)
        except Exception as error:  # noqa: BLE001 - arbitrary user code
            # In a group, the script may have read a file that another rank is writing.
            if (self._ranks > 1 or not self._recording.tape.is_training) and not self._files.own_resume:
                self._exit(None)
            self.refuse(compact("heard_resume_raised", repr(error)))
        except SystemExit:
            pass
        self._exit(None)

    def _join(self) -> None:
        try:
            join_through_store(*self._address, self._rank, self._ranks, RENDEZVOUS_TIMEOUT_SECONDS)
        except Exception:  # noqa: BLE001 - the script must not handle it, and continue without a group
            os._exit(1)

    def _exit(self, ruling: Ruling | None) -> NoReturn:
        """Write the result, and wait for the rank's SIGKILL. An earlier exit would fail the peers' collectives."""
        with self._tracker.suspended():
            partial = self._folder / f"{RESULT}.partial"
            partial.write_bytes(msgspec.json.encode(ruling))
            partial.replace(self._folder / RESULT)
        while True:
            signal.pause()

    def refuse(self, reason: str) -> NoReturn:
        """See Owner."""
        if not self._hides_outputs and (path := self._files.own_resume):
            self._exit(Ruling(compact(Code.HEARD_RESUME_READS_OWN_OUTPUT, path), is_left_alone=True))
        self._exit(Ruling(reason))

    def begin_training(self) -> None:
        """See Owner."""
        if self._files.own_resume and not self._hides_outputs:
            self.refuse("")
        self._files.begin_training()

    def reach_checkpoint(self) -> None:
        """See Owner."""
        self._recording.restore(self._saved.script, self._arrays)
        if mismatch := self._files.find_mismatch(self._saved.files):
            self._recording.tape.distrust(mismatch)
        self._samples = sample_state(self._recording.read_trained())

    def end_step(self, step: int) -> None:
        """See Owner."""
        if step >= self._saved.witness.step:
            comparison = check_resume(self._recording, self._saved, step, self._samples)
            if comparison.is_refuted and not self.is_forced:
                self.refuse(comparison.doubt)
            self._exit(Ruling(hides_outputs=self._hides_outputs))

    def write(self, events: list[Event]) -> None:
        """Drop the events after the checkpoint."""

    def begin_step(self, step: int) -> None:
        """A trial reports no steps."""

    def report_fast_forward(self, events: int) -> None:
        """A trial reports no progress."""


if __name__ == "__main__":
    end_with_parent()
    if os.getppid() == int(sys.argv[3]):  # the rank may have ended during the imports
        Trial(Path(sys.argv[1]), hides_outputs=sys.argv[2] == "1").run()
