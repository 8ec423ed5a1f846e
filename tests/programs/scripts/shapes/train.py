"""Ways in which scripts keep state: `train.py SHAPE`. Only custom loops know about Muster."""

import collections
import csv
import glob
import io
import logging
import os
import random
import shutil
import signal
import sys
import time

import mindspore as ms
import mindspore.dataset as ds
import numpy as np
from kit import Points, arrays, build, data, digest, on, point, report
from mindspore import nn, ops, train
from mindspore.communication import get_group_size, get_rank, init
from tuples import hold_unfinished_tuples

best = float("inf")


def set_rate(optimizer, rate):
    optimizer.learning_rate.set_data(ms.Tensor(rate, ms.float32))


def stock():
    """Model.fit with MindSpore's own callbacks."""
    net, optimizer, model = build(nn.BatchNorm1d(5), nn.Dropout(p=0.0))
    history = train.History()
    saver = train.ModelCheckpoint("net", "out", train.CheckpointConfig(1, keep_checkpoint_max=2))
    plateau = train.ReduceLROnPlateau("eval_loss", patience=1, min_delta=9)
    stop = train.EarlyStopping("eval_loss", patience=2, min_delta=9, restore_best_weights=True)
    callbacks = [train.LossMonitor(), train.TimeMonitor(), history, saver, plateau, stop, Points()]
    model.fit(5, data(), data(5), callbacks=callbacks)
    report(net, optimizer, history=history.history, latest=os.path.basename(saver.latest_ckpt_file_name))


def schedule():
    """The learning rate depends on epoch_num and on each epoch's end; the script skips batches itself."""
    net, optimizer, model = build()
    scale = 1.0

    def begin(params):
        set_rate(optimizer, scale * 0.04 * params.cur_epoch_num / params.epoch_num)

    def end(params):
        nonlocal scale
        scale /= 2
        with open("epochs.log", "a") as file:
            print(params.cur_epoch_num, params.epoch_num, params.cur_step_num, params.net_outputs, file=file)

    rows = data()
    rows.set_init_step(4)
    callbacks = [on(epoch_begin=begin, epoch_end=end), Points()]
    model.train(4, rows, callbacks, dataset_sink_mode=True, sink_size=2, initial_epoch=1)
    report(net, optimizer, init_step=rows.get_init_step())


class Average(train.Callback):
    calls = 0

    def __init__(self, optimizer):
        self.optimizer, self.shadow = optimizer, optimizer.parameters.clone("shadow", init="same")
        self.losses, self.rng = collections.deque(maxlen=4), np.random.default_rng(3)

    def on_train_begin(self, context):
        self.file = open("out/steps.csv", "w")
        self.writer = csv.writer(self.file)

    def on_train_step_end(self, context):
        Average.calls += 1
        self.losses.append(context.original_args().net_outputs)
        self.writer.writerow([Average.calls, digest(self.losses)])
        logging.getLogger("average").warning("step %d", Average.calls)
        set_rate(self.optimizer, 0.01 * (self.rng.random() + np.random.rand() + random.random()))
        for shadow, item in zip(self.shadow, self.optimizer.parameters):
            shadow.set_data(ms.Tensor(0.9 * shadow.asnumpy() + 0.1 * item.asnumpy()))
        if Average.calls == 8:
            context.request_stop()

    def on_train_end(self, context):
        self.file.close()


def callback_state():
    """State in attributes, a class, a global, RNGs and open files; the output directory is cleared at each start."""
    shutil.rmtree("out", ignore_errors=True)
    os.mkdir("out")
    logging.getLogger("average").addHandler(logging.FileHandler("out/messages.txt"))
    net, optimizer, model = build()
    average = Average(optimizer)

    def keep_first(params):
        global best
        if params.cur_epoch_num < best:
            best = params.cur_epoch_num
            ms.save_checkpoint(net, "out/best.ckpt")

    model.train(4, data(), [average, on(epoch_end=keep_first), Points()])
    for shadow, item in zip(average.shadow, optimizer.parameters):
        item.set_data(ms.Tensor(shadow.asnumpy()))
    ms.save_checkpoint(net, "final.ckpt")
    report(net, optimizer, best=best, draw=np.random.rand())


class Noisy:
    def __init__(self):
        self.x, self.y = arrays()
        self.rng = np.random.RandomState(2)

    def __len__(self):
        return len(self.x)

    def __getitem__(self, index):
        return self.x[index] + np.float32(np.random.randn(8) + self.rng.randn(8)), self.y[index]


def noise(**options):
    """Augmentation with a global and a private generator, over two calls."""
    net, optimizer, model = build()
    rows = ds.GeneratorDataset(Noisy(), ["x", "y"], shuffle=True, **options).shuffle(5).batch(8)
    for call in range(2):
        model.train(2 - call, rows, [Points(call)])
    report(net, optimizer)


def workers():
    noise(num_parallel_workers=2, python_multiprocessing=True)


def native_augmentation():
    net, optimizer, model = build(nn.Flatten())
    x, y = arrays()
    rows = ds.NumpySlicesDataset((x.reshape(-1, 1, 8), y), ["x", "y"])
    rows = rows.map(ds.vision.RandomHorizontalFlip(), "x", num_parallel_workers=1)
    model.train(2, rows.batch(8), [Points()])
    report(net, optimizer)


def epoch_loop():
    """One call per epoch, with evaluation, a log, a best checkpoint and patience in between."""
    net, optimizer, model = build(rate=0.005)
    losses = []
    for epoch in range(3):
        model.train(1, data(), [Points(epoch)])
        losses.append(float(model.eval(data())["loss"]))
        with open("losses.log", "a") as file:
            print(losses, file=file)
        if np.argmin(losses) != epoch:
            break
        ms.save_checkpoint(net, "best.ckpt")
        point(f"{epoch}/after")
    report(net, optimizer, losses=losses)


def student():
    """A second network learns from the first one's checkpoint, whose file it then overwrites."""
    teacher, _, model = build()
    model.train(1, data(), [on(epoch_end=lambda _: ms.save_checkpoint(teacher, "final.ckpt")), Points()])
    point("0/after")
    ms.load_checkpoint("final.ckpt", teacher)
    x, net = arrays()[0], nn.Dense(8, 3)
    rows = ds.NumpySlicesDataset((x, teacher(ms.Tensor(x)).asnumpy()), ["x", "y"]).batch(8)
    optimizer = nn.Adam(net.trainable_params(), 0.02)
    save = on(epoch_end=lambda _: ms.save_checkpoint(net, "final.ckpt"))
    ms.Model(net, nn.MSELoss(), optimizer).train(2, rows, [save, Points(1)])
    report(net, optimizer, teacher=digest(teacher.get_parameters()))


class Warmup(nn.Cell):
    def __init__(self):
        super().__init__()
        self.count = 0

    def construct(self, x):
        self.count += 1
        return x * (self.count / 6 + float(np.random.rand()))


def pynative():
    """A cell with Python state, and a callback that freezes batch normalization."""
    net, optimizer, model = build(Warmup(), nn.BatchNorm1d(5))
    model.train(2, data(), [on(epoch_end=lambda _: net[2].set_train(False)), Points()])
    report(net, optimizer)


def pynative_scheduler():
    """A scheduler object of mindspore.experimental, and MindSpore's default generator."""
    from mindspore.experimental import optim

    net, _, _ = build()
    optimizer = optim.SGD(net.trainable_params(), 0.1, momentum=0.9)
    scheduler = optim.lr_scheduler.StepLR(optimizer, 2, 0.5)
    callbacks = [on(step_end=lambda _: scheduler.step(), epoch_end=lambda p: ms.manual_seed(p.cur_epoch_num))]
    step = nn.TrainOneStepCell(nn.WithLossCell(net, nn.CrossEntropyLoss()), optimizer)
    ms.Model(step).train(2, data(), [*callbacks, Points()])
    report(net, build()[1], rate=digest(scheduler.get_last_lr()), generator=digest([ms.get_rng_state()]))


def with_mindcv():
    from mindcv.utils import StateMonitor, create_trainer

    net, optimizer, _ = build()
    model = create_trainer(net, nn.CrossEntropyLoss(), optimizer, {"acc": nn.Accuracy()}, "O0", None, "fixed",
                           ema=True, gradient_accumulation_steps=2)
    monitor = StateMonitor(model, "m", dataset_sink_mode=False, dataset_val=data(5), metric_name=["acc"],
                           ckpt_save_dir="out", ckpt_save_interval=2, ckpt_save_policy="latest_k", summary_dir="summary")
    model.train(3, data(), [monitor, Points()])
    with open("out/result.log") as file:
        epochs = [line.split()[:3] for line in file]  # the other columns are durations
    os.remove("out/result.log")
    shutil.rmtree("summary")
    report(net, optimizer, best=(monitor.best_res, monitor.best_epoch), epochs=epochs)


def two_ranks(extra=()):
    """Batch normalization and callback state differ between ranks; rank 0 alone evaluates."""
    init()
    ms.set_auto_parallel_context(parallel_mode="data_parallel", gradients_mean=True)
    net, optimizer, model = build(nn.BatchNorm1d(5))
    seen = []
    own = list(extra) if get_rank() else [on(epoch_end=lambda _: seen.append(model.eval(data(5))))]
    own.append(on(step_end=lambda params: seen.append(float(params.net_outputs))))
    for call in range(2):
        model.train(1 + call, data(num_shards=get_group_size(), shard_id=get_rank()), [*own, Points(call)])
    report(net, optimizer, seen=seen)


def one_rank_opaque():
    numbers = (number for number in range(99))
    two_ranks([on(step_end=lambda _: next(numbers))])


def simple(*layers, callbacks=()):
    net, optimizer, model = build(*layers)
    model.train(2, data(), [*callbacks, Points()])
    report(net, optimizer)


def dropout():
    """Five steps: from the sixth on, the CPU kernel's threads race for its generator, even in plain MindSpore."""

    def stop(context):
        if context.original_args().cur_step_num == 5:
            context.request_stop()

    simple(nn.Dropout(p=0.5), callbacks=[train.LambdaCallback(on_train_step_end=stop)])


def unseeded():
    simple(nn.Dropout(p=0.5))


def pynative_printing_loop():
    for step in (1, 2, 3):  # a script may print a loss or two before its first step
        print(f"epoch: 1, step: {step}, loss is 0.7")


def pynative_reporting_loop():
    from muster import script

    script.step(loss=0.7)


def pynative_silent_loop():
    time.sleep(1)


def pynative_late_training():
    pynative_printing_loop()
    simple()


class Jitter(nn.Cell):
    def construct(self, x):
        return x + ops.standard_normal(x.shape)


def random_function():
    simple(Jitter())


def pynative_random_function():
    ops.standard_normal((1,))
    random_function()


def generator():
    rates = (0.1 / step for step in range(1, 99))
    simple(callbacks=[on(step_end=lambda params: set_rate(params.optimizer, next(rates)))])


class Scale(nn.Cell):
    factor = 1.0

    def construct(self, x):
        return x * self.factor


def compiled_constant():
    layer = Scale()
    simple(layer, callbacks=[on(step_end=lambda _: setattr(layer, "factor", 0.5))])


def assigned_constant(is_new=False):
    """The graph shares the memory of a tensor, which is modified before or only after the first checkpoints."""
    layer = Scale()
    layer.factor = ms.Tensor([0.5] * 5)

    def update(params):
        if is_new and params.cur_step_num == 1:
            layer.factor = ms.Tensor([0.7] * 5)
        if params.cur_step_num == (6 if is_new else 2):
            ops.assign(layer.factor, layer.factor * 0.5)

    simple(layer, callbacks=[on(step_begin=update)])


def new_assigned_constant():
    assigned_constant(is_new=True)


def cached_graph():
    """The second call reuses the first one's graph, so the new factor has no effect. A file is never closed."""
    global notes
    notes, layer = open("notes.txt", "w"), Scale()
    net, optimizer, model = build(layer, nn.BatchNorm1d(5))
    for call in range(2):
        model.train(1, data(), [on(epoch_end=lambda _: model.eval(data(5))), Points(call)])
        layer.factor = 0.5
        print(call, file=notes)
    report(net, optimizer)


class Settings:
    scale = 1.0


offset = 0.0
gain = 1.0
amplify = ops.MultitypeFuncGraph("amplify")


@amplify.register("Tensor")
def amplify_tensor(x):
    return x * gain


class Configured(nn.Cell):
    def __init__(self):
        super().__init__()
        self.settings, self.factor, self.table = Settings(), 1.0, np.zeros(5, np.float32)

    def construct(self, x):
        x = amplify(x) * self.settings.scale * self.factor + offset + ms.Tensor(self.table)
        return x + ms.Tensor(np.random.rand(5), ms.float32) if self.training else x

    def advance(self, _):
        global offset, gain
        offset += 0.1
        gain *= 0.95
        self.settings.scale *= 0.9
        self.factor *= 1.1
        self.table += 0.1


def changing_constants():
    """The graphs of the full batch, the short batch and the evaluation each keep other values, also in a second call."""
    layer, norm, seen = Configured(), nn.BatchNorm1d(5), []
    net, optimizer, model = build(layer, norm)
    rows = ds.NumpySlicesDataset(arrays(count=19), ["x", "y"], shuffle=False).batch(8)
    hooks = on(
        step_begin=layer.advance,
        step_end=lambda _: norm.set_train(False),
        epoch_end=lambda _: seen.append(model.eval(data(5))),
    )
    for call in range(2):
        model.train(2 - call, rows, [hooks, Points(call)])
    report(net, optimizer, seen=seen)


@ms.jit
def shift(pair, power):
    return pair[0] + offset * pair[1] ** power


class Shifted(Configured):
    @ms.jit
    def rescale(self, x):
        return x * self.settings.scale * self.factor

    def construct(self, x):
        return shift((self.rescale(x), x), 2)


def pynative_constants():
    """A compiled function and method run with gradients in training, and without them in a callback."""
    layer, seen = Shifted(), []
    net, optimizer, model = build(layer)
    preview = on(epoch_end=lambda _: seen.append(digest([layer.rescale(ops.ones((8, 5)))])))
    model.train(2, data(), [on(step_begin=layer.advance, step_end=layer.advance), preview, Points()])
    report(net, optimizer, seen=seen)


def gradient_function(is_kept=True):
    """A callback reaches a cell's graph only through the result of ms.grad."""
    layer, seen = Scale(), []
    kept = ms.grad(layer)

    def probe(params):
        layer.factor = params.cur_step_num / 8
        seen.append(digest([(kept if is_kept else ms.grad(layer, (0,)))(ms.Tensor([1.0]))]))

    net, optimizer, model = build()
    model.train(2, data(), [on(step_end=probe), Points()])
    report(net, optimizer, seen=seen)


def new_gradient_function():
    gradient_function(is_kept=False)


def pynative_traced():
    """The function is only referenced: in the plain run, the tracer fails on the frames of runpy."""
    double = ms.jit(lambda x: x * 2, capture_mode="trace")
    simple(callbacks=[on(step_end=lambda _: double)])


def warmed_noise():
    """A warm-up step compiles the noise. Each callback's checkpoints are rotated, and one is loaded by name."""
    net, optimizer, model = build(Jitter())
    model.train_network.set_train()(*next(data().create_tuple_iterator(num_epochs=1)))
    for call in range(2):  # the second prefix is net_1
        saver = train.ModelCheckpoint("net", "out", train.CheckpointConfig(1, keep_checkpoint_max=2))
        model.train(1, data(), [saver, Points(call)])
    ms.load_checkpoint("out/net_1-1_3.ckpt", net)
    report(net, optimizer, updates=int(optimizer.global_step.asnumpy()[0]) - 1)


class CompiledJitter(nn.Cell):
    @ms.jit
    def construct(self, x):
        return x + ops.standard_normal(x.shape)


def pynative_warmed_noise():
    jitter = CompiledJitter()
    jitter(ops.ones(1))
    perturb = on(step_end=lambda params: set_rate(params.optimizer, abs(float(jitter(ops.ones(1)))) / 50))
    simple(callbacks=[perturb])


def pynative_own_checkpoints():
    """The script continues from its last file, and numbers its epochs from 1 again."""
    net, optimizer, model = build()
    saver = train.ModelCheckpoint("net", "out", train.CheckpointConfig(3))
    if os.path.exists("out/net-1_3.ckpt"):
        ms.load_checkpoint("out/net-1_3.ckpt", net)
    model.train(2, data(), [saver, Points()])
    report(net, optimizer)


def dataset_callback():
    net, optimizer, model = build()
    rows = ds.GeneratorDataset(Noisy(), ["x", "y"]).batch(8)
    tell = on(epoch_begin=lambda params: setattr(params.train_dataset.children[0].source, "epoch", params.cur_epoch_num))
    model.train(2, rows, [tell, Points()])
    report(net, optimizer)


def renamed_directories():
    """Checkpoint directories are renamed into place and rotated."""
    shutil.rmtree("out", ignore_errors=True)

    def save(params):
        os.makedirs("out/tmp")
        ms.save_checkpoint(params.network, "out/tmp/net.ckpt")
        os.rename("out/tmp", f"out/{params.cur_step_num}")
        if params.cur_step_num > 5:
            shutil.rmtree(f"out/{params.cur_step_num - 5}")

    simple(callbacks=[on(step_end=save)])


def buffered_csv():
    """The callback reaches the open file only through a csv.writer."""
    net, optimizer, model = build()
    with open("log.csv", "w") as file:
        writer = csv.writer(file)
        for call in range(2):
            model.train(1, data(), [on(step_end=lambda params: writer.writerow([params.net_outputs])), Points(call)])
            writer.writerow(["call", call])
    report(net, optimizer)


def pynative_busy_thread():
    """A thread builds tuples during checkpoints, the restore and the exit. No file is ever closed."""
    global writer
    writer = csv.writer(io.TextIOWrapper(open("wrapped.csv", "wb")))
    csv.hidden = open("hidden.txt", "w")  # only a library refers to it

    def write(text):
        writer.writerow([text])
        print(text, file=csv.hidden)

    hold_unfinished_tuples(lambda error: os.write(1, b"BROKEN THREAD\n"))
    simple(callbacks=[on(step_end=lambda params: write(params.cur_step_num))])
    write("end")


def timestamped_output():
    directory = f"run-{time.time_ns()}"
    os.mkdir(directory)

    def save_once(params):
        if params.cur_step_num == 1:
            ms.save_checkpoint(params.network, f"{directory}/first.ckpt")

    simple(callbacks=[on(step_end=save_once)])
    os.rename(f"{directory}/first.ckpt", "first.ckpt")
    for name in glob.glob("run-*"):
        shutil.rmtree(name)


def skipped_folds():
    """Finished folds are skipped, so after a restart the first call is another one."""
    for fold in range(2):
        if fold == 1 or not os.path.exists("fold-0.ckpt"):
            ms.set_seed(1)
            net, optimizer, model = build()
            model.train(1, data(fold), [Points(fold)])
            ms.save_checkpoint(net, f"fold-{fold}.ckpt")
    report(net, optimizer)


def own_resume(subtracts=True):
    net, optimizer, model = build()
    found = sorted(glob.glob("e?.ckpt"))
    done = len(found)
    if found:
        ms.load_param_into_net(optimizer, ms.load_checkpoint(found[-1]))
    offset = done if subtracts else 0
    save = on(epoch_end=lambda params: ms.save_checkpoint(optimizer, f"e{offset + params.cur_epoch_num}.ckpt"))
    rows = ds.NumpySlicesDataset(arrays(), ["x", "y"], shuffle=False).batch(8)
    if done < 3:
        model.train(3 - offset, rows, [save, Points()], initial_epoch=done - offset)
    report(net, optimizer)


def own_initial_epoch():
    own_resume(subtracts=False)


def sigterm_exit(leave=lambda context: sys.exit(0)):
    received = []
    signal.signal(signal.SIGTERM, lambda *_: received.append(True))
    simple(callbacks=[train.LambdaCallback(on_train_step_end=lambda context: received and leave(context))])


def sigterm_stop():
    sigterm_exit(lambda context: context.request_stop())


def sink():
    """MindSpore's sink loop with a simulated device queue, because a CPU has none: 3 sinks of 2 batches."""

    class Queue:
        def __init__(self, rows, *_):
            self.batches = iter(rows.repeat(2))

        def __iter__(self):
            return iter([()])

        def sink_size(self):
            return 2

        continue_send = stop_send = release = sink_size

    class Sunk:
        def __init__(self, network, queue):
            self.network, self.queue, self.set_train = network, queue, network.set_train

        def __call__(self):
            return [self.network(*next(self.queue.batches)) for _ in range(2)][-1]

    train.model.DatasetHelper, train.model.connect_network_with_dataset = Queue, Sunk
    net, optimizer, model = build()
    model._train_process = lambda *args: model._train_dataset_sink_process(*args[:4], 2, *args[4:])
    model.train(3, data(), [Points()], dataset_sink_mode=True, sink_size=2)
    report(net, optimizer)


class Gan(nn.Cell):
    """Each call updates the critic and then the generator, with an optimizer for each."""

    def __init__(self):
        super().__init__(auto_prefix=False)  # equal names, which MindSpore replaces in the first call
        self.generator = nn.SequentialCell(nn.Dense(3, 5), nn.BatchNorm1d(5), nn.ReLU(), nn.Dense(5, 8))
        self.critic = nn.SequentialCell(nn.Dense(8, 5), nn.LeakyReLU(), nn.Dense(5, 1))
        self.for_generator = nn.Adam(self.generator.trainable_params(), 0.01, beta1=0.5)
        self.for_critic = nn.Adam(self.critic.trainable_params(), 0.02, beta1=0.5)

    def construct(self, real, _):
        noise = ms.Tensor(np.random.randn(len(real), 3), ms.float32)
        fake = self.generator(noise)
        self.descend(self.for_critic, lambda: ops.softplus(-self.critic(real)) + ops.softplus(self.critic(fake)))
        return self.descend(self.for_generator, lambda: ops.softplus(-self.critic(self.generator(noise))))

    @staticmethod
    def descend(optimizer, compute_losses):
        loss, gradients = ms.value_and_grad(lambda: compute_losses().mean(), None, optimizer.parameters)()
        optimizer(gradients)
        return loss


def pynative_gan():
    gan = Gan()
    ms.Model(gan).train(2, data(), [Points()])
    report(gan.generator, gan.for_generator, critic=digest(gan.critic.get_parameters()))


def pynative_gan_loop():
    from muster import script

    gan = Gan().set_train()
    for step in range(script.resume(gan), 6):
        point(f"0/step-{step + 1}")
        np.random.seed(step)
        script.step(loss=gan(ms.Tensor(arrays(step)[0]), None))
    report(gan.generator, gan.for_generator, critic=digest(gan.critic.get_parameters()))


def warm_loop():
    """The optimizer has run before `resume`."""
    from muster import script

    net, optimizer, _ = build()
    differentiate = ms.value_and_grad(nn.WithLossCell(net, nn.CrossEntropyLoss()), None, optimizer.parameters)

    def train_step(x, y):
        loss, gradients = differentiate(x, y)
        optimizer(gradients)
        return loss

    run = ms.jit(train_step) if ms.get_context("mode") == ms.GRAPH_MODE else train_step
    run(*map(ms.Tensor, arrays()))
    for step in range(script.resume(net, optimizer), 6):
        point(f"0/step-{step + 1}")
        script.step(loss=run(*map(ms.Tensor, arrays(step))))
    report(net, optimizer)


def pynative_warm_loop():
    warm_loop()


def pynative_wandering_loop():
    """The batches come from a generator, whose position does not follow from the step."""
    from muster import script

    net, optimizer, _ = build()
    train_step = nn.TrainOneStepCell(nn.WithLossCell(net, nn.CrossEntropyLoss()), optimizer)
    batches = map(arrays, range(6))
    for step in range(script.resume(net, optimizer), 6):
        point(f"0/step-{step + 1}")
        script.step(loss=train_step(*map(ms.Tensor, next(batches))))


def pynative_random_batches():
    x, y = arrays()
    rows = ds.GeneratorDataset(lambda: ((np.random.default_rng().permutation(x), y) for _ in range(3)), ["x", "y"])
    build()[2].train(2, rows, [Points()])


def unseeded_dropout():
    build(nn.Dropout(p=0.5))[2].train(2, ds.NumpySlicesDataset(arrays(), ["x", "y"], shuffle=False).batch(8), [Points()])


def pynative_warm_call():
    """The optimizer and a callback's jit function have run before `Model.train`. An average starts as an alias."""
    net, optimizer, model = build()
    nn.TrainOneStepCell(nn.WithLossCell(net, nn.CrossEntropyLoss()), optimizer)(*map(ms.Tensor, arrays()))
    weight = net[0].weight
    total = ms.Parameter(ops.zeros_like(weight), "total")
    average = weight.clone().set_data(weight)

    @ms.jit
    def accumulate(x):
        return ops.assign_add(total, x)

    def update(params):
        accumulate(weight * 1)
        average.set_data(0.9 * average + 0.1 * weight)

    accumulate(weight * 1)
    model.train(2, data(), [on(step_end=update), Points()])
    report(net, optimizer, total=digest([total]), average=digest([average]))


def pynative_aliases():
    """Parameters share memory from the start, from step 2 on, or only until the script replaces it."""
    from muster import script

    net, optimizer, _ = build()
    train_step = nn.TrainOneStepCell(nn.WithLossCell(net, nn.CrossEntropyLoss()), optimizer)
    weight = net[0].weight
    copies = nn.Cell()
    for name in ("early", "late", "average", "decayed"):
        setattr(copies, name, ms.Parameter(weight * 1, name, requires_grad=False))
    copies.early.set_data(weight)
    copies.average.set_data(weight)
    anchor = copies.decayed.astype(ms.float32)
    for step in range(script.resume(copies, net, optimizer), 6):
        point(f"0/step-{step + 1}")
        loss = train_step(*map(ms.Tensor, arrays(step)))
        copies.average.set_data(0.9 * copies.average + 0.1 * weight)
        copies.decayed.set_data(0.5 * copies.decayed + 0.1 * anchor)
        if step == 1:
            copies.late.set_data(weight)
        script.step(loss=loss)
    report(net, optimizer, **{item.name: digest([item]) for item in copies.get_parameters()})


def pynative_replaced_rate():
    """The optimizer ignores a learning rate that `set_data` sets before step 3."""
    net, optimizer, model = build()

    def decay(params):
        if params.cur_step_num == 3:
            optimizer.learning_rate.set_data(ms.Tensor(0.001))

    model.train(2, data(), [Points(), on(step_begin=decay)])
    report(net, optimizer)


def pynative_replaced_rate_loop():
    from muster import script

    net, optimizer, _ = build()
    train_step = nn.TrainOneStepCell(nn.WithLossCell(net, nn.CrossEntropyLoss()), optimizer)
    for step in range(script.resume(net, optimizer), 6):
        point(f"0/step-{step + 1}")
        if step == 2:
            optimizer.learning_rate.set_data(ms.Tensor(0.001))
        script.step(loss=train_step(*map(ms.Tensor, arrays(step))))
    report(net, optimizer)


def pynative_reloaded():
    """Weights get new memory between two calls, which have their own optimizers."""
    net, optimizer, model = build()
    model.train(1, data(), [Points(1)])
    ms.load_param_into_net(net, {item.name: ms.Parameter(item * 0.5) for item in net.get_parameters()})
    optimizer = nn.Momentum(net.trainable_params(), 0.02, 0.9)
    ms.Model(net, nn.CrossEntropyLoss(), optimizer).train(2, data(), [Points()])
    report(net, optimizer)


def pynative_best_weights():
    """Early stopping loads the best weights, and a new optimizer continues. `score` keeps the first call's memory."""
    net, optimizer, model = build()
    inputs = ms.Tensor(arrays()[0])

    @ms.jit
    def score(x):
        return net(x)

    stop = train.EarlyStopping("eval_loss", patience=1, min_delta=9, restore_best_weights=True)
    model.fit(4, data(), data(5), callbacks=[on(step_end=lambda params: score(inputs)), stop, Points(1)])
    optimizer = nn.Momentum(net.trainable_params(), 0.02, 0.9)
    ms.Model(net, nn.CrossEntropyLoss(), optimizer).train(2, data(), [Points()])
    report(net, optimizer, score=digest([score(inputs)]))


def pynative_swapped_weights():
    """Between two steps, only an alias and the optimizer refer to the memory of the trained weight."""
    net, optimizer, model = build()
    weight = net[0].weight
    kept = []

    def swap_out(params):
        kept.append(ms.Tensor(0.0).assign_value(weight))
        weight.set_data(weight * 0.5)

    def swap_in(params):
        if kept:
            weight.set_data(kept.pop())

    model.train(2, data(), [Points(), on(step_begin=swap_in, step_end=swap_out)])
    report(net, optimizer)


def pynative_views():
    """A callback keeps a row of a weight, and a parameter is its transpose."""
    net, optimizer, model = build()
    weight = net[0].weight
    row = weight[1]
    net[1].tied = ms.Parameter(ops.zeros(weight.T.shape), "tied", requires_grad=False).set_data(weight.T)
    seen = []
    model.train(2, data(), [on(step_end=lambda params: seen.append(digest([row]))), Points()])
    report(net, optimizer, seen=seen)


def pynative_kept_aliases():
    """A callback keeps the weights of step 1 without copying them, so on CPUs they follow the training."""
    net, optimizer, model = build()
    weight = net[0].weight
    arrays = []
    tensors = [weight.clone()]

    def keep(params):
        if params.cur_step_num == 1:
            tensors[0].set_data(weight)
            arrays.extend([weight.asnumpy(), weight.asnumpy()[1:, ::-2], weight.asnumpy().copy()])
            tensors.extend([ms.Tensor(weight), ms.Parameter(weight.data), weight[1], weight.T, weight.clone()])

    model.train(2, data(), [on(step_end=keep), Points()])
    report(net, optimizer, arrays=[each.tolist() for each in arrays], tensors=[digest([each]) for each in tensors])


class Translator(nn.Cell):
    """A sequence-to-sequence model with random teacher forcing."""

    def __init__(self):
        super().__init__()
        self.embed = nn.Embedding(7, 4)
        self.encoder = nn.GRUCell(4, 5)
        self.decoder = nn.GRUCell(4, 5)
        self.head = nn.Dense(5, 7)

    def construct(self, source, target):
        state = ops.zeros((len(source), 5))
        for place in range(source.shape[1]):
            state = self.encoder(self.embed(source[:, place]), state)
        token = target[:, 0]
        loss = 0
        for place in range(1, target.shape[1]):
            state = self.decoder(self.embed(token), state)
            logits = self.head(state)
            loss += ops.cross_entropy(logits, target[:, place])
            token = target[:, place] if random.random() < 0.5 else logits.argmax(1)
        return loss


def pynative_seq2seq():
    """The batches are buckets of different lengths."""
    random.seed(2)
    sentences = [np.random.randint(0, 7, 3 + number % 3, np.int32) for number in range(12)]
    rows = ds.GeneratorDataset([(each, each[::-1].copy()) for each in sentences], ["source", "target"], shuffle=True)
    net = Translator()
    optimizer = nn.Adam(net.trainable_params(), 0.01)
    ms.Model(net, optimizer=optimizer).train(2, rows.bucket_batch_by_length(["source"], [4, 5], [4, 4, 4]), [Points()])
    report(net, optimizer)


if __name__ == "__main__":
    ms.set_context(mode=ms.PYNATIVE_MODE if sys.argv[1].startswith("pynative") else ms.GRAPH_MODE)
    if not sys.argv[1].startswith("unseeded"):
        ms.set_seed(1)
    globals()[sys.argv[1]]()
