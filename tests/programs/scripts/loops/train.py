"""Scripts with their own training loop: `train.py SHAPE`. Each makes three steps per epoch."""

import ctypes
import datetime
import functools
import json
import os
import pickle
import random
import signal
import sys
import time
import types
import uuid

import mindspore as ms
import mindspore.dataset as ds
import numpy as np
from kit import Points, arrays, data, digest, point
from mindspore import amp, nn, ops

EPOCHS = int(os.environ.get("EPOCHS", "8"))
if sys.argv[1] != "random_operators" or "PLAIN_SHAPE" in os.environ:  # Muster itself keeps Dropout on one thread
    ms.device_context.cpu.op_tuning.threads_num(1)  # with more, even plain MindSpore differs between runs
if sys.argv[1] not in ("gan", "side_effects"):  # the others take a fraction of the time without the launch threads
    ms.runtime.launch_blocking()
ms.set_seed(3)
random.seed(3)


def build(*layers, kind=nn.Adam):
    net = nn.SequentialCell(nn.Dense(8, 6), nn.Tanh(), *layers, nn.Dense(6, 3)).set_train()
    return net, kind(net.trainable_params(), 0.02)


def keep(x):
    return x


def make_step(net, optimizer, change=keep):
    criterion = nn.CrossEntropyLoss()

    def forward(x, y):
        return criterion(net(change(x)), y)

    gradient = ms.value_and_grad(forward, None, optimizer.parameters)

    def step(x, y):
        loss, grads = gradient(x, y)
        optimizer(grads)
        return loss

    return step


def train(step, batches, after_epoch=lambda epoch: None):
    losses = []
    for epoch in range(EPOCHS):
        for index, (x, y) in enumerate(batches()):
            point(f"step-{epoch * 3 + index}")
            losses.append(step(x, y))
        print(f"epoch: {epoch}, loss is {losses[-1]}")
        after_epoch(epoch)
    return [float(loss) for loss in losses]


def report(*nets, **more):
    point("end")
    with open(f"result-{os.environ.get('RANK_ID', '0')}.json", "w") as file:
        json.dump({"weights": [digest(net.get_parameters()) for net in nets], **more}, file, default=repr)


def run_simple(*layers, change=keep, wrap=keep, after_epoch=lambda epoch: None):
    net, optimizer = build(*layers)
    dataset = data()
    report(net, losses=train(wrap(make_step(net, optimizer, change)), lambda: dataset, after_epoch))


def tutorial():
    """Validation, a plateau schedule, the best weights, an average, logs, seeded dropout and NumPy's generator."""
    net, optimizer = build(nn.Dropout(p=0.3), nn.BatchNorm1d(6))
    average = [item.clone() for item in net.trainable_params()]
    step = make_step(net, optimizer, lambda x: x + ms.Tensor(np.random.randn(8), ms.float32) + ops.randn(8))
    training, validation = data(), data(1)
    state = {"best": float("inf"), "started": time.time(), "day": datetime.datetime.now(), "id": uuid.uuid4().hex}
    libc = {"handle": ctypes.CDLL(None)._handle, "pid": os.getpid()}
    os.makedirs("out", exist_ok=True)

    def step_and_average(x, y):
        loss = step(x, y)
        for mean, item in zip(average, net.trainable_params(), strict=True):
            ops.assign(mean, 0.9 * mean + 0.1 * item)
        return loss

    def validate(epoch):
        state["fold"] = np.random.RandomState(epoch).randint(5)
        net.set_train(False)
        correct = sum((net(x).argmax(1) == y).asnumpy().sum() for x, y in validation)
        loss = sum(nn.CrossEntropyLoss()(net(x), y) for x, y in validation)
        net.set_train()
        if loss < state["best"]:
            state["best"] = loss
            ms.save_checkpoint(net, "out/best.ckpt")
        else:
            ops.assign(optimizer.learning_rate, optimizer.learning_rate * 0.7)
        log.write(f"{epoch} {correct} {loss.item():.6f} {random.random()}\n")

    with open("out/log.txt", "a") as log:
        losses = train(step_and_average, lambda: training, validate)
    ms.load_param_into_net(net, ms.load_checkpoint("out/best.ckpt"))
    report(net, losses=losses, average=digest(average), has_handle=bool(libc["handle"]))


def gan():
    """Two compiled updates per step, a constant that training has computed, and weight clipping with set_data."""
    generator, critic = nn.Dense(8, 8), nn.Dense(8, 1)
    critic.update_parameters_name("critic.")
    optimizers = [nn.Adam(net.trainable_params(), 0.01) for net in (generator, critic)]
    scale = {}

    def generator_loss(z):
        return -critic(generator(z)).mean()

    def critic_loss(x, z):
        return (critic(generator(z)) - critic(x)).mean()

    fool = ms.value_and_grad(generator_loss, None, optimizers[0].parameters)
    judge = ms.value_and_grad(critic_loss, None, optimizers[1].parameters)
    scores = []

    @ms.jit
    def train_generator(z):
        loss, grads = fool(z)
        optimizers[0](grads)
        return loss

    @ms.jit
    def train_critic(x, z):
        loss, grads = judge(x, z)
        optimizers[1](grads)
        return loss

    def step(x, y):
        z = ms.Tensor(np.random.randn(8, 8), ms.float32)
        return train_critic(x, z) + train_generator(z)

    def after_epoch(epoch):
        if epoch == 2:
            factor = generator(ms.Tensor(arrays()[0])).std()

            def score():
                return generator.weight.sum() * factor * (datetime.datetime.now().year > 0)

            scale["score"] = ms.jit(score)
            critic.weight.set_data(critic.weight.clip(-0.1, 0.1))
        if epoch >= 2:
            scores.append(scale["score"]().item())

    dataset = data()
    report(generator, critic, losses=train(step, lambda: dataset, after_epoch), scores=scores)


class Source:
    def __init__(self):
        self.x, self.y = arrays()
        self.rng = np.random.default_rng(0)
        self.samples = [types.SimpleNamespace(source=self) for _ in range(1001)]

    def __len__(self):
        return len(self.x)

    def __getitem__(self, index):
        return self.x[index] + np.float32(self.rng.random()), self.y[index]


def graph_mode():
    """A training cell in graph mode, and a source with its own generator."""
    ms.set_context(mode=ms.GRAPH_MODE)
    net, optimizer = build()
    cell = nn.TrainOneStepCell(nn.WithLossCell(net, nn.CrossEntropyLoss()), optimizer)
    dataset = ds.GeneratorDataset(Source(), ["x", "y"], shuffle=True).batch(8)
    report(net, losses=train(cell, lambda: dataset))


def folds():
    """Finished networks are in an unfinished list, and MindSpore keeps their optimizers. `x` is also a global.

    The global `total` is restored although `__main__` is replaced, as by IPython's display functions.
    """
    sys.modules["__main__"] = type(sys)("__main__")
    dataset = ds.GeneratorDataset(Source(), ["x", "y"], shuffle=True).batch(8)

    def train_fold(fold):
        global x, total
        net, optimizer = build()
        step = make_step(net, optimizer)
        flatten = nn.Flatten()  # a fast-forward never calls those of the later folds
        for epoch in range(2 * fold, 2 * fold + 2):
            for index, (x, y) in enumerate(dataset):
                point(f"step-{epoch * 3 + index}")
                total = step(flatten(x), y) + (total if epoch else 0)
        return net

    report(*[train_fold(fold) for fold in range(EPOCHS // 2)], total=float(total))


class Counting(nn.Cell):
    def __init__(self):
        super().__init__()
        self.calls = 0

    def construct(self, x):
        self.calls += 1
        return x * (1 + 1 / self.calls)


def side_effects():
    """A cell that counts its calls, NumPy batches, and output folders that must not exist."""
    net, optimizer = build(Counting())
    step = make_step(net, optimizer)
    dataset = data()
    os.mkdir("run")

    def read_epoch():
        return dataset.create_tuple_iterator(num_epochs=1, output_numpy=True)

    def save(epoch):
        os.mkdir(f"run/{epoch}")
        with open(f"run/{epoch}/weights.txt", "x") as file:
            file.write(repr(net[0].weight.asnumpy().tolist()))

    report(net, losses=train(lambda x, y: step(ms.Tensor(x), ms.Tensor(y)), read_epoch, save))


def two_ranks():
    from mindspore.communication import get_rank, init

    init()
    net, optimizer = build()
    criterion = nn.CrossEntropyLoss()
    gradient = ms.value_and_grad(lambda x, y: criterion(net(x), y), None, optimizer.parameters)
    reduce = ops.AllReduce()

    def step(x, y):
        loss, grads = gradient(x, y)
        optimizer(tuple(reduce(each) / 2 for each in grads))
        return loss

    def save(epoch):
        if get_rank() == 0:
            ms.save_checkpoint(net, f"epoch-{epoch}.ckpt")
        time.sleep(float(os.environ.get("EPOCH_SECONDS", "0")) if epoch > 3 else 0)

    dataset = data(num_shards=2, shard_id=get_rank())
    report(net, losses=train(step, lambda: dataset, save))


def add_noise(x):
    return x + ops.standard_laplace(x.shape)


def compiled_noise():
    run_simple(change=add_noise, wrap=ms.jit)


class Noise(nn.Cell):
    """Seeded operators that a cell keeps, and others that each call creates."""

    def __init__(self):
        super().__init__()
        self.dropout = nn.Dropout(p=0.5)
        self.normal = ops.StandardNormal(seed=4)
        self.uniform = ops.UniformReal(seed=4)
        self.integers = ops.UniformInt(seed=4)
        self.choose = ops.Multinomial(seed=4)
        self.shuffle = ops.RandomShuffle(seed=4)
        self.limits = ms.Tensor(0, ms.int32), ms.Tensor(3, ms.int32)
        self.ones = ops.ones((8, 1024))

    def construct(self, x):
        noise = self.dropout(self.ones)[:, -8:] + ops.dropout(self.ones)[:, -8:] + ops.dropout1d(self.ones[:, :8])
        noise = noise + self.normal(x.shape) + self.uniform(x.shape) + self.integers(x.shape, *self.limits)
        noise = noise + self.choose(self.ones[:, :3], 8) + ops.randn(8) + ops.StandardNormal(seed=5)(x.shape)
        return x + self.shuffle(noise) / 10


def random_operators():
    """The same operators outside any call, under recomputation, in a graph, and in a differentiated graph."""
    outside, recomputed, in_graph, in_gradient = (Noise().set_train() for _ in range(4))
    recomputed.recompute()
    unsaved = ops.StandardLaplace(seed=4)
    weight = ms.Parameter(ops.ones((8, 8)), "weight")

    @ms.jit
    def perturb(x):
        return in_graph(x)

    @ms.jit
    def perturb_with_gradient(x):
        return in_gradient(x)

    def forward(x):
        return perturb_with_gradient(recomputed(weight * x + unsaved(x.shape))).square().mean()

    gradient = ms.value_and_grad(forward, None, weight)

    def step(x, y):
        loss, change = gradient(perturb(outside.construct(x)))
        ops.assign_sub(weight, change)
        return loss

    dataset = data()
    report(losses=train(step, lambda: dataset), weight=digest([weight]))


def mixed_precision():
    """A network in a generated module, and a loss scaler, which marks its inputs as mutable."""
    net = amp.auto_mixed_precision(nn.SequentialCell(Counting(), nn.Dense(8, 3)), "O1")
    optimizer = nn.SGD(net.trainable_params(), 0.02)
    scaler = amp.DynamicLossScaler(1024, 2, 5)
    gradient = ms.value_and_grad(lambda x: net(x).square().mean() * scaler.scale_value, None, optimizer.parameters)

    def step(x, y):
        loss, grads = gradient(x)
        optimizer(scaler.unscale(grads))
        scaler.adjust(amp.all_finite(grads))
        return scaler.unscale(loss)

    dataset = data()
    report(net, losses=train(step, lambda: dataset))


def captured():
    """The other capture modes. `Model.train` then ends the recording, but not the script's own patch. A loop follows."""
    net, optimizer = build(kind=nn.SGD)
    step = make_step(net, optimizer)
    for x, y in data():
        for mode in ("trace", "bytecode"):
            ms.jit(lambda x: x * 2, capture_mode=mode)(x)
        step(x, y)
    clock, ms.Tensor.numpy = time.perf_counter, keep
    ms.Model(net, nn.CrossEntropyLoss(), optimizer).train(1, data())
    assert ms.Tensor.numpy is keep
    assert pickle.loads(pickle.dumps(clock)) is time.perf_counter
    for epoch in range(2 * EPOCHS):
        print(f"epoch: {epoch}, loss is {step(x, y)}")


def late_effect():
    """The gradient function changes Python state only after the calls that are probed."""
    state = {"epoch": 0, "late": 0}

    def change(x):
        if state["epoch"] >= 2:
            state["late"] += 1
        return x * (1 + 0.01 * state["late"])

    run_simple(change=change, after_epoch=lambda epoch: state.update(epoch=epoch + 1))


def hidden_state():
    """The C library's generator, which only the witness can notice."""
    libc = ctypes.CDLL(None)
    run_simple(change=lambda x: x * (libc.lrand48() % 7 - 3))


class Trainer:
    """State in unusual places. Its source draws from NumPy's generator, also while the loop validates."""

    def __init__(self):
        self.net, self.optimizer = build(kind=nn.SGD)
        self.x, self.y = arrays()
        self.steps = 0
        self.update = make_step(self.net, self.optimizer, self.change)

    def generate(self):
        for x, y in zip(self.x, self.y, strict=True):
            time.sleep(0.002)
            yield x + np.float32(np.random.rand()), y

    def change(self, x):
        return x * random.random() if self.steps in (7, 22) else x

    def step(self, x, y):
        point(f"step-{self.steps}")
        loss = self.update(x, y)
        self.steps += 1
        weight = self.net[0].weight
        weight.total = getattr(weight, "total", 0) + weight * 1
        return loss


class ShuffledIndices:
    """A sampler that does not derive from `ds.Sampler`, so MindSpore wraps it."""

    def __len__(self):
        return 24

    def __iter__(self):
        return iter(random.sample(range(24), 24))


def trainer():
    state = Trainer()
    iterator = ds.GeneratorDataset(state.generate, ["x", "y"]).batch(8).create_tuple_iterator(num_epochs=EPOCHS)
    validation = ds.NumpySlicesDataset(arrays(1), ["x", "y"], sampler=ShuffledIndices()).batch(8)
    # This draw precedes the iterator's first batch, but is not its pipeline's.
    factors = iter(np.linspace(random.random(), 2, 3 * EPOCHS).tolist())
    score = nn.WithLossCell(state.net, lambda logits, y: logits.sum() * next(factors))
    losses = []
    for _ in range(EPOCHS):
        losses.append(float(sum([state.step(x, y) for x, y in iterator])))
        losses += [float(score(x, y)) for x, y in validation]
    report(state.net, losses=losses, total=digest([state.net[0].weight.total]))


def running_sum():
    """The sum is in no variable. In a fast-forward it is zero, as some constants are."""
    step = make_step(*build(kind=nn.SGD))
    constant = functools.cache(lambda: ms.Tensor(0.0))
    constant()
    steps = iter(range(3 * EPOCHS))
    totals = [float(sum(point(f"step-{next(steps)}") or step(x, y) for x, y in data())) for _ in range(EPOCHS)]
    report(totals=totals)


def own_resume():
    net, optimizer = build(kind=nn.SGD)
    first = int(ms.load_checkpoint("last.ckpt", net)["epoch"]) + 1 if os.path.exists("last.ckpt") else 0
    step = make_step(net, optimizer)
    for epoch in range(first, EPOCHS):
        for index, (x, y) in enumerate(data()):
            point(f"step-{epoch * 3 + index}")
            step(x, y)
        ms.save_checkpoint(net, "last.ckpt", append_dict={"epoch": epoch})
    report(net)


def warm_up():
    """`Model.train` follows a loop, whose result the script caches unless it is told otherwise."""
    net, optimizer = build()
    dataset = data()
    if "REPEATS_WARM_UP" in os.environ or not os.path.exists("warm.ckpt"):
        train(make_step(net, optimizer), lambda: dataset)
        ms.save_checkpoint(net, "warm.ckpt")
    ms.set_seed(4)
    net, optimizer = build()
    ms.load_checkpoint("warm.ckpt", net)
    ms.Model(net, nn.CrossEntropyLoss(), optimizer).train(2, data(), [Points()])
    report(net)


def guarded():
    """A step that skips a bad batch, and a SIGTERM handler that exits."""

    def skip_errors(step):
        def try_step(x, y):
            try:
                return step(x, y)
            except:  # noqa: E722
                return 0.0

        return try_step

    def preempt(epoch):
        if os.environ.get("FAULT_POINT") == f"sigterm-{epoch}":
            signal.raise_signal(signal.SIGTERM)

    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    run_simple(wrap=skip_errors, after_epoch=preempt)


def uneven_folds():
    """Rank 1 trains one fold fewer. Each fold is a layer deeper, and has the same teacher."""
    from mindspore.communication import get_rank, init

    init()
    teacher = nn.Dense(8, 8)
    for fold in range(3 - get_rank()):
        net, optimizer = build(*(nn.Dense(6, 6) for _ in range(fold)))
        step = make_step(net, optimizer)
        for x, y in data():
            step(teacher(x), y)


globals()[sys.argv[1]]()
