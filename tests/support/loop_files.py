"""Runs a script with `LoopFiles` and without MindSpore: undisturbed, and then with kills and fast-forwards.

The script's loop iterates over `steps(count)`. A checkpoint precedes every fourth step. `weights(step)` stands for
tensors, and is meaningless in a fast-forward.
"""

import atexit
import contextlib
import json
import multiprocessing
import os
import signal
import sys
import traceback
from pathlib import Path
from types import ModuleType, SimpleNamespace

import msgspec

from workers.script.fast_forward.files import FileState, LoopFiles
from workers.snapshot.files import FileTracker
from workers.snapshot.keeping import CheckpointKeeper
from workers.snapshot.saves import SavedFile
from workers.snapshot.streams import OPEN_STREAMS

CHECKPOINT_STEPS = 4
MEANINGLESS = "meaningless"


class Rank:
    """One process of one attempt. The working directory lies inside the storage, as with a folder."""

    def __init__(self, root, run, barrier, kill, hides_outputs):
        self.root = root
        self.run = run
        self.barrier = barrier
        self.kill = kill
        self.hides_outputs = hides_outputs
        self.job = root / "storage/job"
        self.files = FileTracker(self.job / "files", self.job / "resume", run.rank)
        self.loop = LoopFiles(self.files, root / f"scratch-{run.rank}", ())
        self.progress = SimpleNamespace(step=0, entered=0, has_hooks=True, has_begun_training=False)
        self.progress.saves_within_step = True
        self.keeper = CheckpointKeeper(self.files, run, self.progress, self.warn, lambda: 0)
        self.checkpoint = self.job / f"checkpoint-{run.rank}"
        self.saved_step = 0
        self.saved = FileState()
        if self.checkpoint.exists():
            data = self.checkpoint.read_bytes()
            self.saved_step, self.saved = msgspec.msgpack.decode(data, type=tuple[int, FileState])

    def report(self, **fields):
        """This file is new in Muster's storage, and must be real although the view covers the working directory."""
        with self.files.suspended(), (self.job / f"report-{self.run.generation}").open("a") as file:
            file.write(json.dumps(fields) + "\n")

    def warn(self, reason):
        self.report(warning=str(reason))

    def give_up(self, **fields):
        self.report(**fields)
        self.barrier.abort()
        os._exit(1)

    def steps(self, count):
        self.loop.begin_training()
        self.progress.has_begun_training = True
        if self.loop.own_resume:
            self.give_up(own_resume=self.loop.own_resume)
        for step in range(count):
            self.progress.step = step
            if self.files.is_private and step == self.saved_step:
                if mismatch := self.loop.find_mismatch(self.saved):
                    self.give_up(mismatch=mismatch)
                self.progress.entered = step
                self.loop.leave_view(self.saved, self.barrier.wait)
            elif step and not step % CHECKPOINT_STEPS and not self.files.is_private:
                self.barrier.wait()
                data = msgspec.msgpack.encode((step, self.loop.capture()))
                with self.files.suspended():
                    self.checkpoint.write_bytes(data)
                self.report(problem=self.loop.find_problem(), has_outside_calls=self.loop.has_outside_calls)
            self.barrier.wait()
            if step == self.kill:
                os.kill(os.getpid(), signal.SIGKILL)
            self.keeper.observe_step()
            yield step

    def main(self, source):
        OPEN_STREAMS.install()
        sys.addaudithook(self.keeper.observe_event)
        sys.addaudithook(self.files.observe_event)
        os.chdir(self.job / "files")
        self.loop.install()
        if self.saved_step:
            refuse = lambda problem: self.give_up(refused=problem)  # noqa: E731
            self.loop.enter_view(self.saved, hides_outputs=self.hides_outputs, refuse=refuse)
        script = ModuleType("__main__")
        sys.modules["__main__"] = script
        vars(script).update(steps=self.steps, RANK=self.run.rank, OUTSIDE=self.root / "outside", sync=self.barrier.wait)
        vars(script).update(weights=lambda step: MEANINGLESS if self.files.is_private else f"weights {step}")
        try:
            exec(source, vars(script))
        except Exception:  # noqa: BLE001 - the test asserts on it
            self.give_up(error=traceback.format_exc())
        atexit._run_exitfuncs()
        OPEN_STREAMS.finish()
        self.barrier.wait()
        self.keeper.finish()
        self.report(is_finished=True)


def run_attempts(root, source, ranks, attempts):
    for generation, (kill, hides_outputs) in enumerate(attempts, 1):
        barrier = multiprocessing.Barrier(ranks)
        children = []
        for rank in range(ranks):
            if not (pid := os.fork()):
                try:
                    Rank(root, SavedFile("", generation, rank, ranks, 0, 0), barrier, kill, hides_outputs).main(source)
                except BaseException:  # noqa: BLE001 - the child must not continue this loop
                    traceback.print_exc()
                os._exit(0)
            children.append(pid)
        for pid in children:
            with contextlib.suppress(ChildProcessError):
                os.waitpid(pid, 0)


if __name__ == "__main__":
    request = json.load(sys.stdin)
    for folder, attempts in request["runs"].items():
        run_attempts(Path(folder), request["source"], request["ranks"], attempts)
