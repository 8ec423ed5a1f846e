"""A script that keeps its files outside its folder, and resumes from there. Its argument is an absolute folder."""

import asyncio
import os
import shutil
import signal
import sqlite3
import sys
from pathlib import Path

import mindspore as ms
import numpy as np
from mindspore import dataset as ds
from mindspore import nn, train
from mindspore.mindrecord import FileWriter

HOME = Path(sys.argv[1])
OUT = HOME / "out"
LAST = HOME / "last.ckpt"


def prepare_records(path):
    writer = FileWriter(path)
    writer.add_schema({name: {"type": "float32", "shape": [2]} for name in "xy"})
    rows = np.random.default_rng(0).standard_normal((16, 2), np.float32)
    writer.write_raw_data([{"x": row, "y": row[::-1].copy()} for row in rows])
    writer.commit()


def rename_outputs():
    (OUT / "top-2.txt").rename(OUT / "top-12.txt")
    (OUT / "top-12.txt").replace(OUT / "top-14.txt")
    shutil.move(OUT / "old.txt", OUT / "archive")
    (OUT / "last.txt").rename(OUT / "previous.txt")
    (OUT / "last.txt").write_text("step 14")
    (OUT / "short-lived.txt").rename(OUT / "trash.txt").unlink()
    (OUT / "phase-2/notes.txt").read_text()
    (OUT / "phase-2").rename(OUT / "phase-14")
    for move in (os.rename, shutil.move):
        (OUT / "staging").mkdir()
        (OUT / "staging/state.txt").write_text("state")
        move(OUT / "staging", OUT / f"{move.__name__}-14")


class Reporting(train.Callback):
    def on_train_begin(self, context):
        (OUT / "steps.csv").write_text("step\n")
        self.notes = Path("../../notes.txt").resolve()

    def on_train_step_end(self, context):
        step = context.original_args().cur_step_num
        print("step", step, file=log, flush=True)
        for path in (OUT / "steps.csv", HOME / "all_jobs.txt", self.notes):
            with path.open("a") as file:
                print(step, file=file)
        for database in databases:
            database.execute("create table if not exists steps(step unique, padding)")
            database.execute("insert or replace into steps values (?, zeroblob(5000))", (step,))  # the file grows
            database.commit()
        if step == 2:
            (OUT / "waiting").unlink()
            (OUT / "best-2.txt").touch()
            (OUT / "link-2").symlink_to("train.log")
            (OUT / "archive").mkdir()
            (OUT / "phase-2").mkdir()
            for name in ("top-2.txt", "old.txt", "last.txt", "short-lived.txt", "phase-2/notes.txt"):
                (OUT / name).write_text(name)
        if step == 14:  # it never ends on the first leader, so it is repeated however slow the callbacks are
            rename_outputs()
            (OUT / "best-2.txt").unlink()
            (OUT / "link-2").unlink()
            (OUT / "link-14").symlink_to("train.log")
            (OUT / "exclusive-14").touch(exist_ok=False)
            (OUT / "best-14").mkdir()
            (OUT / "best-14/loss.txt").touch()
            header = "" if (OUT / "late.csv").exists() else "step\n"
            with os.fdopen(os.open(OUT / "late.csv", os.O_WRONLY | os.O_CREAT), "a") as file:
                print(f"{header}{step}", file=file)
        if step == 14 and (HOME / "crash").exists():
            (HOME / "crash").unlink()
            os.kill(os.getpid(), signal.SIGKILL)

    def on_train_epoch_end(self, context):
        ms.save_checkpoint(network, str(LAST), append_dict={"epoch": context.original_args().cur_epoch_num})


if os.environ.get("RANK_ID", "0") == "0":
    prepare_records(str(HOME / "data.mindrecord"))
    Path("linked/earlier.txt").unlink()
Path("uploaded.txt").chmod(0o644)
Path("uploaded.txt").write_text("changed")
os.system(f"rm -rf {OUT}")
OUT.mkdir()
(OUT / "waiting").touch()
log = (OUT / "train.log").open("w")
print("started with", sorted(os.listdir(HOME / "runs")), file=log)
(HOME / "runs" / str(len(os.listdir(HOME / "runs")))).mkdir()
databases = [sqlite3.connect(path) for path in (HOME / "runs.db", OUT / "new.db")]
databases[0].execute("insert into steps values (0, '')")  # the first step commits it
asyncio.get_event_loop().run_until_complete(asyncio.sleep(0))
network = nn.Dense(2, 2, "ones", "zeros")
state = ms.load_checkpoint(str(LAST))
first_epoch = int(state.pop("epoch"))
ms.load_param_into_net(network, state)
data = ds.MindDataset(str(HOME / "data.mindrecord"), ["x", "y"], shuffle=False).batch(4)
model = train.Model(network, nn.MSELoss(), nn.SGD(network.trainable_params(), 0.05))
savers = [train.ModelCheckpoint("own", str(folder), train.CheckpointConfig(4, 0, 3)) for folder in (OUT, "../saved")]
model.train(5, data, callbacks=[*savers, Reporting()], initial_epoch=first_epoch)
print("done", file=log)
