"""Any program, with a gate between its steps. A test copies this file into the program's folder.

Ranks wait at the step that the file `GATE` names, however long their peers take to start. They pass it to leave for a
newer plan, and for the two steps after which a generation's progress is visible. Without the file, they do not wait.

A rank that finds the file `GATE.<its pid>` hangs its own device when it next measures the reduced gradients.
"""

import os
import time
from contextlib import suppress
from pathlib import Path

import program

from tests.cann.node import Node
from workers.rank.rank_state import RankState
from workers.rank.trainer import Trainer

FREE_STEPS = 2


def must_wait(trainer):
    step = trainer.rank_state.state.step
    channel = trainer.rank_state.channel
    try:
        allowed = int(Path(os.environ["GATE"]).read_text())
    except FileNotFoundError:
        return False
    has_newer_plan = channel.newest_plan() > trainer.generation.plan.generation
    return step >= max(allowed, channel.report.entered + FREE_STEPS) and not has_newer_plan


def build(ctx):
    train = Trainer._train
    measure_update = RankState.measure_update

    def measure_with_hang(rank_state):
        with suppress(FileNotFoundError):
            Path(f"{os.environ['GATE']}.{os.getpid()}").unlink()
            Node(Path(os.environ["ASCEND_HOME_PATH"])).inject("hang", os.environ["ASCEND_RT_VISIBLE_DEVICES"])
        return measure_update(rank_state)

    def train_with_gate(trainer, serve_commands):
        def wait_at_gate():
            trainer.rank_state.channel.flush()
            serve_commands()
            while must_wait(trainer):
                time.sleep(0.05)
                serve_commands()

        return train(trainer, wait_at_gate)

    Trainer._train = train_with_gate
    RankState.measure_update = measure_with_hang
    return program.build(ctx)
