"""Scripts that save their own checkpoints in the usual ways. Each makes 12 steps, and writes to the folder OUT."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import mindspore as ms
import numpy as np
from kit import Points, build, data, on, point
from mindspore import communication, train

OUT = os.environ.get("OUT", "out")


def fit(*callbacks, **options):
    net, _, model = build()
    model.train(4, data(**options), [*callbacks, Points()])
    return net


def keep_one(folder=OUT, **config):
    return train.ModelCheckpoint("net", folder, train.CheckpointConfig(2, **{"keep_checkpoint_max": 1} | config))


def reruns():
    """Return a callback with state that Muster cannot save."""
    numbers = (number for number in range(99))
    return on(step_end=lambda params: next(numbers))


def rotation():
    fit(reruns(), keep_one())


def resumable():
    """Muster's checkpoints are further apart than these."""
    fit(train.ModelCheckpoint("net", OUT, train.CheckpointConfig(1, keep_checkpoint_max=1)))


def per_minutes():
    fit(reruns(), keep_one(keep_checkpoint_max=0, keep_checkpoint_per_n_minutes=60))


def in_a_process():
    fit(reruns(), keep_one(format="safetensors", async_save="process"))


def two_ranks():
    communication.init()
    rank = communication.get_rank()
    ms.set_auto_parallel_context(parallel_mode="data_parallel", gradients_mean=True)
    fit(reruns(), keep_one(f"{OUT}/rank_{rank}"), num_shards=2, shard_id=rank)


def best():
    os.makedirs(OUT, exist_ok=True)
    fit(reruns(), on(step_end=lambda params: ms.save_checkpoint(params.network, f"{OUT}/best.ckpt")))


def with_baseline():
    """It inspects its earlier checkpoint, and trains new weights."""
    for path in Path(OUT).glob("*.ckpt"):
        print(len(ms.load_checkpoint(str(path))))
    best()


def resuming_model():
    net, _, model = build()
    for path in sorted(Path(OUT).glob("*.safetensors"))[-1:]:
        ms.load_checkpoint(str(path), net, format="safetensors")
    model.train(4, data(), [keep_one(format="safetensors"), Points()])


def cleared_by_a_command():
    subprocess.run(["rm", "-rf", OUT], check=True)
    rotation()


def cleared():
    shutil.rmtree(OUT, ignore_errors=True)
    rotation()


def own_loop(*, prints=True, first=1):
    os.makedirs(OUT, exist_ok=True)
    for step in range(first, 13):
        point(f"0/step-{step}")
        if prints:
            print(f"epoch: 1, step: {step}, loss is 0.7")
        if step % 2 == 0:
            np.savez(f"{OUT}/last.npz", step=step)


def silent_loop():
    own_loop(prints=False)


def resuming_loop():
    path = f"{OUT}/last.npz"
    own_loop(prints=False, first=int(np.load(path)["step"]) + 1 if os.path.exists(path) else 1)


def unsaved():
    fit(reruns())


if __name__ == "__main__":
    ms.set_seed(1)
    globals()[sys.argv[1]]()
