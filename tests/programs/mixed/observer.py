"""Records each rank's state before every step, and makes the ranks with limited instruction sets round differently.

Files in the folder control faults: with `kill-PID`, that process dies when it is about to copy tensors between
replicas, and with `unsynchronized`, no rank copies any after a step. While `slow` exists, each step
sleeps for the seconds in it (default: 0.1).
"""

import hashlib
import json
import os
import signal
import time
from contextlib import suppress
from pathlib import Path

import numpy as np

from workers.compute.engine.step import Step
from workers.rank.membership.replica_sync import ReplicaSync
from workers.rank.trainer import Trainer


def observe(folder):
    one_step, apply, synchronize, exchange = (
        Trainer._run_step, Step.apply, Trainer._synchronize_replicas, ReplicaSync._exchange
    )  # fmt: skip

    def record_and_step(trainer):
        state = trainer.rank_state.state
        digests = {name: hashlib.sha256(state.arrays[name].tobytes()).hexdigest()[:16] for name in state.names}
        with Path(folder, f"state-{os.getpid()}").open("a") as file:
            file.write(json.dumps([trainer.generation.plan.generation, state.step, digests]) + "\n")
        with suppress(FileNotFoundError):
            time.sleep(float(Path(folder, "slow").read_text() or 0.1))
        return one_step(trainer)

    def apply_and_round(step, *arguments):
        apply(step, *arguments)
        if "ONEDNN_MAX_CPU_ISA" in os.environ:
            for name, array in step.model.views.items():
                if name.endswith(("weight", "table")) and name not in step.model.others:
                    array[...] = np.nextafter(array, np.float32(np.inf))

    def synchronize_unless_disabled(*arguments):
        if not Path(folder, "unsynchronized").exists():
            synchronize(*arguments)

    def exchange_or_die(*arguments):
        if Path(folder, f"kill-{os.getpid()}").exists():
            os.kill(os.getpid(), signal.SIGKILL)
        exchange(*arguments)

    Trainer._run_step, Step.apply = record_and_step, apply_and_round
    Trainer._synchronize_replicas, ReplicaSync._exchange = synchronize_unless_disabled, exchange_or_die
