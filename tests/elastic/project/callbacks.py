"""Callbacks in the styles of public projects."""

import logging
import os
import random
import signal
from pathlib import Path

import mindspore as ms
import numpy as np
from mindspore import ops, train

log = logging.getLogger("training")


class Recording(train.Callback):
    """Keeps every call, and what it saw."""

    def __init__(self):
        self.calls = []
        self.losses = []

    def note(self, name, context):
        params = context.original_args()
        self.calls.append([name, params.get("cur_epoch_num"), params.cur_step_num, params.batch_num, params.epoch_num])

    def on_train_begin(self, context):
        self.note("begin", context)

    def on_train_epoch_begin(self, context):
        self.note("epoch_begin", context)

    def on_train_step_begin(self, context):
        self.note("step_begin", context)

    def on_train_step_end(self, context):
        self.note("step_end", context)
        params = context.original_args()
        outputs = params.net_outputs
        self.losses.append(float(outputs[0] if isinstance(outputs, tuple) else outputs))
        log.info("step %d", params.cur_step_num)
        if not params.dataset_sink_mode:
            self.losses.append(float(params.train_dataset_element[0].sum()))

    def on_train_epoch_end(self, context):
        self.note("epoch_end", context)
        self.losses.extend(context.original_args().get("metrics", {}).values())

    def on_train_end(self, context):
        self.note("end", context)


class Evaluating(train.Callback):
    """Evaluates other weights, puts the trained ones back, and keeps the first epoch's."""

    def __init__(self, script):
        self.script = script
        self.path = None

    def on_train_epoch_begin(self, context):
        self.script["network"].is_evaluating = False

    def on_train_epoch_end(self, context):
        network = self.script["network"]
        network.is_evaluating = True
        trained = {item.name: ms.Parameter(item.asnumpy().copy()) for item in network.trainable_params()}
        ms.load_param_into_net(network, {name: ms.Parameter(value * 0.5) for name, value in trained.items()})
        log.info("halved %.3f", self.script["model"].eval(self.script["validation"])["loss"])
        ms.load_param_into_net(network, trained)
        if self.path is None:
            self.path = Path("first.ckpt").resolve()
            ms.save_checkpoint(network, str(self.path), async_save=True)


class AtStep(train.Callback):
    step = 7

    def __init__(self, script):
        self.script = script

    def on_train_step_end(self, context):
        if context.original_args().cur_step_num == self.step:
            self.act(context)


class Probing(AtStep):
    """Reads the weights without an evaluation or a checkpoint."""

    step = 11

    def __init__(self, script):
        super().__init__(script)
        self.large = np.zeros(5 << 20, np.float32)

    def on_train_end(self, context):
        self.script["recording"].losses.append(float(self.large.sum()))

    def act(self, context):
        self.large[-1] = 1
        self.script["recording"].losses.append(float(self.script["network"].last.weight.asnumpy().sum()))


class Aliasing(Probing):
    """Keeps an array and a parameter that share the memory of weights."""

    def on_train_begin(self, context):
        last = self.script["network"].last
        self.rows = last.weight.asnumpy()[1:]
        self.bias = last.bias.clone().set_data(last.bias)


class Failing(AtStep):
    def act(self, context):
        Path("written.txt").touch()
        raise ValueError("on purpose")


class Crashing(AtStep):
    step = 13

    def act(self, context):
        if not (marker := Path(self.script["args"].marker)).exists():
            marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)


class Stopping(AtStep):
    def act(self, context):
        context.request_stop()


class Decaying(AtStep):
    def act(self, context):
        weight = self.script["network"].last.weight
        ops.assign(weight, weight * 0.5)


class Resetting(AtStep):
    def act(self, context):
        self.script["optimizer"].momentum.set_data(0.5)


class Freezing(AtStep):
    def act(self, context):
        self.script["network"].middle.set_train(False)


class Annealing(AtStep):
    def act(self, context):
        self.script["network"].temperature = 2.0


class Reordering(AtStep):
    def act(self, context):
        context.original_args().train_dataset.batch_size = 2


class FreezingFirst(AtStep):
    def on_train_begin(self, context):
        self.script["network"].middle.set_train(False)

    def act(self, context):
        pass


class FreezingAll(AtStep):
    def act(self, context):
        context.original_args().train_network.set_train(False)


class Pulsing(AtStep):
    """Changes the network for one step in the middle of an epoch, without a call that involves it."""

    def __init__(self, script):
        self.settings = vars(script["network"])

    def on_train_step_begin(self, context):
        self.settings["temperature"] = 1.0 + (context.original_args().cur_step_num == self.step)

    def act(self, context):
        self.settings["temperature"] = 1.0


class Observing(AtStep):
    """Registers a hook that records activations."""

    def __init__(self, script):
        self.layer = script["network"].first
        self.means = []

    def act(self, context):
        self.layer.register_forward_hook(self.record)

    def record(self, cell, inputs, output):
        self.means.append(output.asnumpy().mean())


class Reporting(train.Callback):
    """Writes all outputs of the last step."""

    def __init__(self, script):
        pass

    def on_train_end(self, context):
        Path("outputs.txt").write_text(" ".join(str(each.max()) for each in context.original_args().net_outputs))


class Drawing(train.Callback):
    """Records random numbers. From step 10 on, they come from a seed of its own."""

    def __init__(self, script):
        self.draws = script["recording"].losses

    def on_train_step_end(self, context):
        if context.original_args().cur_step_num == 10:
            np.random.seed(7)
        shuffled = ms.dataset.NumpySlicesDataset(np.arange(1000), shuffle=True)
        self.draws.append([np.random.rand(), random.random(), int(shuffled[0][0])])
        self.draws[-1] += [float(ops.randn(1)), float(ops.rand(1))]

    def on_train_end(self, context):
        self.draws.append([np.random.rand(), random.random()])


def create_callbacks(script):
    """Return the callbacks that `--callbacks` names, given the script's variables."""
    stock = {
        "monitors": lambda: [train.LossMonitor(), train.TimeMonitor()],
        "checkpoint": lambda: [train.ModelCheckpoint("net", config=train.CheckpointConfig(3, keep_checkpoint_max=2))],
        "plateau": lambda: [train.ReduceLROnPlateau()],
        "best": lambda: [train.EarlyStopping(restore_best_weights=True)],
        "Recording": lambda: [script["recording"]],
    }
    names = script["args"].callbacks
    return [item for name in names for item in (stock[name]() if name in stock else [globals()[name](script)])]
