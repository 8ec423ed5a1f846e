"""The spare process of spare.py: `python -m ... FOLDER HIDES_OUTPUTS`. It writes a ruling if it can tell."""

import os
import pickle
import sys
from pathlib import Path
from typing import NoReturn

import msgspec
import psutil

from workers.common.messages.codes import Code
from workers.common.messages.compact import compact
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
from workers.script.witness import Samples, sample_state
from workers.snapshot.files import FileTracker
from workers.snapshot.streams import OPEN_STREAMS


class Trial:
    """Fast-forwards a script to a checkpoint, and trains on to its witness."""

    def __init__(self, folder: Path, *, hides_outputs: bool) -> None:
        self._folder = folder
        self._hides_outputs = hides_outputs
        request = pickle.loads((folder / REQUEST).read_bytes())  # noqa: S301 - the parent's file
        self._job, self._argv, self.is_forced, workdir, store, shared, state, self._arrays = request
        self._saved = decode_state(state)
        self._tracker = FileTracker(Path(workdir), Path(store), 0)
        self._files = LoopFiles(self._tracker, folder, list(map(Path, shared)))
        self._compiler = Compiler(Bindings())
        self._recording = Recording(self, self._compiler, self._saved.script, read_log(Path(store), self._saved.log))
        self._samples: Samples = {}

    def run(self) -> NoReturn:
        """Run the script as a rank does."""
        workdir = self._tracker.workdir
        self._compiler.install()
        bind_device("cpu", 0)
        running.set_up_environment(workdir, has_path=True)
        running.seed_generators(self._job, 0, is_resumable=True)
        OPEN_STREAMS.install()
        self._files.install()
        self._files.enter_view(self._saved.files, hides_outputs=self._hides_outputs, refuse=self.refuse)
        self._recording.install()
        try:
            running.run(self._argv, workdir)
        except (OSError, MemoryError):  # the rank may hold a port or a lock
            self._exit(None)
        except Exception as error:  # noqa: BLE001 - arbitrary user code
            if not self._recording.tape.is_training and not self._files.own_resume:
                self._exit(None)
            self.refuse(compact("heard_resume_raised", repr(error)))
        except SystemExit:
            pass
        self._exit(None)

    def _exit(self, ruling: Ruling | None) -> NoReturn:
        if ruling is not None:
            with self._tracker.suspended():
                (self._folder / RESULT).write_bytes(msgspec.json.encode(ruling))
        for child in psutil.Process().children(recursive=True):
            child.kill()
        os._exit(0)  # the script's handlers must not run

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
    Trial(Path(sys.argv[1]), hides_outputs=sys.argv[2] == "1").run()
