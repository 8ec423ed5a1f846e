"""Fault injection at exact points of a layout change, controlled by files.

The file `POINT-PID` contains a signal number, which that process sends itself once at that point. While the file `slow`
exists, steps become ever slower, so that the job outlasts a test on a busy machine.
"""

import os
import time
from itertools import count
from pathlib import Path

from workers.rank import handover
from workers.rank.resharding import Partitions
from workers.rank.session import Session
from workers.rank.trainer import Trainer

POINTS = {
    "prepare": (Partitions, "prepare_standby"),
    "transfer": (handover, "_exchange_tensors"),
    "rendezvous": (Session, "_train"),
    "entered": (Trainer, "_enter"),
}


def install_faults(folder):
    for point, (owner, name) in POINTS.items():
        trigger = Path(folder, f"{point}-{os.getpid()}")
        add_hook(owner, name, lambda trigger=trigger: send_signal(trigger), is_after=point == "entered")
    delays = count(0.05, 0.02)
    add_hook(Trainer, "_run_step", lambda: time.sleep(next(delays) * Path(folder, "slow").exists()), is_after=False)


def send_signal(trigger):
    if trigger.exists():
        number = int(trigger.read_text())
        trigger.unlink()
        os.kill(os.getpid(), number)


def add_hook(owner, name, hook, *, is_after):
    original = getattr(owner, name)

    def wrapper(*arguments):
        if not is_after:
            hook()
        result = original(*arguments)
        if is_after:
            hook()
        return result

    setattr(owner, name, wrapper)
