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
    model.train(int(os.environ.get("EPOCHS", "4")), data(**options), [*callbacks, Points()])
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


def remaining_epochs():
    """It subtracts the epochs of its latest checkpoint."""
    net, _, model = build()
    os.makedirs(OUT, exist_ok=True)
    done = len(list(Path(OUT).glob("*.ckpt")))
    if done:
        ms.load_checkpoint(f"{OUT}/{done}.ckpt", net)
    save = on(epoch_end=lambda params: ms.save_checkpoint(net, f"{OUT}/{done + params.cur_epoch_num}.ckpt"))
    model.train(4 - done, data(), [save, Points()])


def sink():
    """MindSpore's sink loop with a simulated device queue, because a CPU has none: 6 sinks of 2 batches."""

    class Queue:
        def __init__(self, rows, *_):
            self.batches = iter(rows.repeat(4))

        def __iter__(self):
            return iter([()])

        def sink_size(self):
            return 2

        continue_send = stop_send = release = sink_size

    def connect(network, queue):
        def run_sink():
            return [network(*next(queue.batches)) for _ in range(2)][-1]

        run_sink.set_train, run_sink.get_parameters = network.set_train, network.get_parameters
        run_sink.get_func_graph_proto = lambda: None
        return run_sink

    train.model.DatasetHelper, train.model.connect_network_with_dataset = Queue, connect
    net, _, model = build()
    model._train_process = lambda *args: model._train_dataset_sink_process(*args[:4], 2, *args[4:])
    model.train(6, data(), [keep_one(saved_network=net), Points()], dataset_sink_mode=True, sink_size=2)


def stopped_early():
    fit(train.LambdaCallback(on_train_epoch_end=lambda run: run.request_stop()))


def unsaved():
    fit(reruns())


if __name__ == "__main__":
    ms.set_seed(1)
    globals()[sys.argv[1]]()
