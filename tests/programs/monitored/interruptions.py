"""Fault injection at exact points. A fault is [action, point, step, hosts], and strikes each process once."""

import os
import signal
import time
from pathlib import Path

from workers.common.errors import StepAborted
from workers.common.storage.checkpoints import checkpoint
from workers.rank.features import evaluating
from workers.rank.generation import Generation
from workers.rank.rank_state import RankState
from workers.rank.trainer import Trainer

POINTS = {
    "apply": (RankState, "update_weights"),
    "evaluate": (evaluating, "evaluate_share"),
    "metrics": (evaluating, "compute_metrics"),
    "observe": (evaluating, "observe"),
    "save": (Generation, "begin_save"),
    "write": (checkpoint, "write_piece"),
    "publish": (checkpoint, "publish_manifest"),
    "step": (Trainer, "_run_step"),
}
current = {}


def install_faults(faults):
    add_hook(Trainer, "run", lambda self, _: current.update(rank=self.rank_state, plan=self.generation.plan))
    for action, point, step, hosts in faults:
        add_hook(*POINTS[point], make_fault(action, step, set(hosts)))


def make_fault(action, step, hosts):
    def strike(*_):
        rank = current["rank"]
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

    def wrapper(*arguments, **options):
        hook(*arguments)
        return original(*arguments, **options)

    setattr(owner, name, wrapper)
