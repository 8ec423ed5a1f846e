"""Fault injection at exact points. A fault is [action, point, step, hosts], and strikes each process once."""

import os
import signal
import time
from pathlib import Path

from workers.common.errors import StepAborted
from workers.rank import trainer
from workers.rank.trainer import Trainer
from workers.common.storage import checkpoint

POINTS = {
    "apply": (Trainer, "_apply"),
    "evaluate": (trainer, "evaluate"),
    "observe": (trainer, "observe"),
    "save": (Trainer, "_begin_save"),
    "write": (checkpoint, "write_piece"),
    "publish": (checkpoint, "publish_manifest"),
    "step": (Trainer, "_one_step"),
}
current = {}


def install_faults(faults):
    add_hook(Trainer, "run", lambda self, plan, *_: current.update(trainer=self, plan=plan))
    for action, point, step, hosts in faults:
        add_hook(*POINTS[point], make_fault(action, step, set(hosts)))


def make_fault(action, step, hosts):
    def strike(*_):
        rank = current["trainer"]
        if rank.state.step != step or rank.work.host not in hosts:
            return
        hosts.clear()
        if action == "abort":
            raise StepAborted("injected")
        if action == "kill":
            time.sleep(0.2)  # a trainer that did not wait for its saver would pass the step
            os.kill(os.getpid(), signal.SIGKILL)
        Path(f"held-{step}").touch()
        while rank.channel.newest_plan() <= current["plan"].generation:  # "hold"
            time.sleep(0.01)

    return strike


def add_hook(owner, name, hook):
    original = getattr(owner, name)

    def wrapper(*arguments):
        hook(*arguments)
        return original(*arguments)

    setattr(owner, name, wrapper)
