"""A script that writes its results in every usual way. Arguments: the number of epochs, and optionally a folder.

A file `crash`, `hold` or `error` in the folder disturbs step 14. With `noise`, the callback counts wrongly.
"""

import atexit
import bz2
import csv
import gzip
import logging
import multiprocessing
import os
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import mindspore as ms
import numpy as np
from mindspore import nn, train

# ruff: noqa: PTH123, SIM115, T201
EPOCHS = int(sys.argv[1])
FAULTS = Path(sys.argv[2] if sys.argv[2:] else "none")
Path("arguments.txt").write_text(f"{EPOCHS} epochs")
Path("updated.log").touch()
Path("waiting").touch()
sys.stdout = open("stdout.log", "w")
print("start")
logs = [open("append.log", "a+"), open("write.log", "w+"), open("updated.log", "r+"), gzip.open("steps.gz", "wt")]
status = open("status.txt", "w")
archive = bz2.open("steps.bz2", "wb", compresslevel=1)
logger = logging.getLogger("steps")
logger.propagate = False
logger.addHandler(logging.FileHandler("handler.log", "a+"))
logger.addHandler(logging.FileHandler("delayed.log", "w", delay=True))
pool = ThreadPoolExecutor(1)


class Writing(train.Callback):
    def __init__(self):
        self.total = 0

    def on_train_begin(self, context):
        self.initial = network.weight.asnumpy().tolist()

    def on_train_epoch_begin(self, context):
        self.epoch_log = open(f"epoch-{context.original_args().cur_epoch_num}.log", "w")

    def on_train_step_end(self, context):
        step = context.original_args().cur_step_num
        if step == 14 and (FAULTS / "crash").exists():
            (FAULTS / "crash").unlink()
            os.kill(os.getpid(), signal.SIGKILL)
        while step == 14 and (FAULTS / "hold").exists():
            (FAULTS / "held").touch()
            time.sleep(0.05)
        if step == 14 and (FAULTS / "error").exists():
            raise ValueError("on purpose")
        if step > 8 and (FAULTS / "noise").exists():
            self.total += 1000
            Path("noise.txt").touch()
        if step == 1:
            Path("waiting").unlink()
            self.table = csv.DictWriter(open("steps.csv", "w", newline=""), ["step", "initial"], delimiter=";")
        self.table.writerow({"step": step, "initial": self.initial})
        self.total += step
        for file in (*logs, self.epoch_log, sys.stdout):
            print(step, self.total, file=file)
        archive.write(np.random.default_rng(step).bytes(20_000))
        logger.warning("step %d", step)
        status.write(f"{step:3}")
        status.seek(0)

    def on_train_epoch_end(self, context):
        self.epoch_log.close()


def ignore_signal():
    signal.signal(signal.SIGUSR1, signal.SIG_IGN)


def write_late(name):
    time.sleep(0.3)
    Path(name).write_text("done")


atexit.register(lambda: Path("exit.txt").write_text(str(Path("thread.txt").exists())))
network = nn.Dense(2, 1, "ones", "zeros")
x = np.arange(16, dtype="float32").reshape(8, 2) / 16
data = ms.dataset.NumpySlicesDataset((x, x[:, :1]), shuffle=False).batch(2)
model = ms.Model(network, nn.MSELoss(), nn.SGD(network.trainable_params(), 0.1))
collected = {"collect_metric": True}
collector = train.SummaryCollector("summary", 1, collect_specified_data=collected, keep_default_action=False)
try:
    model.train(EPOCHS, data, [collector, Writing()])
finally:
    print("end")
with multiprocessing.get_context("fork").Pool(1) as processes:  # leaving it sends SIGTERM to the busy worker
    processes.apply(ignore_signal)
    print(processes.apply(signal.getsignal, (signal.SIGUSR1,)))
    processes.apply_async(time.sleep, (600,))
    time.sleep(0.2)
threading.Thread(target=write_late, args=("thread.txt",)).start()
pool.submit(write_late, "pool.txt")
sys.exit(0)
