"""Callbacks. Each printed line that is compared names its step or epoch, so it occurs once."""

from textwrap import dedent, indent

from tests.elastic.generated.idioms.networks import can_evaluate
from tests.elastic.generated.script import Slot, having

MONITOR = Slot("monitor", "# Callbacks\ncallbacks = []")
LOG = Slot("log", counts=(0, 1, 1))
CALLBACKS = Slot("callbacks", counts=(0, 1, 2, 2, 3))
READ_LOSS = """
def read_loss(params):
    outputs = params.net_outputs
    return float((outputs[0] if isinstance(outputs, (tuple, list)) else outputs).asnumpy().mean())
"""


def add_class(script, name, arguments="", state="", **methods):
    """Add a callback that stores its `arguments`, given the bodies of its `on_train_*` methods."""
    stored = [f"self.{each} = {each}" for each in arguments.split(", ") if each]
    bodies = {f"on_train_{key}(self, run_context)": dedent(body).strip() for key, body in methods.items()}
    if stored or state:
        signature = f"__init__({', '.join(filter(None, ['self', arguments]))})"
        bodies = {signature: "\n".join([*stored, state]).strip()} | bodies
    functions = []
    for signature, body in bodies.items():
        opening = "params = run_context.original_args()\n" if "params" in body else ""
        functions.append(f"def {signature}:\n{indent(opening + body, '    ')}")
    text = f"class {name}(train.Callback):\n" + indent("\n\n".join(functions), "    ")
    if "read_loss" in text and READ_LOSS.strip() not in script.definitions:
        script.define(READ_LOSS)
    script.define(text)
    script.add_callback(f"{name}({arguments})")


@MONITOR.idiom(3)
def loss_monitor(script):
    script.add_callback(f"train.LossMonitor({script.rng.choice([1, 1, 3])})")


@MONITOR.idiom(1)
def printed_loss(script):
    add_class(script, "PrintLoss", step_end='print(f"[step {params.cur_step_num}] loss {read_loss(params):.6f}")')


@MONITOR.idiom(1)
def epoch_mean_loss(script):
    add_class(
        script,
        "MeanLoss",
        state="self.losses = []",
        epoch_begin="self.losses = []",
        step_end="self.losses.append(read_loss(params))",
        epoch_end='print(f"[epoch {params.cur_epoch_num}] mean loss {np.mean(self.losses):.6f}")',
    )


LOG_LINE = "step {params.cur_step_num} loss {read_loss(params):.6f}"


@LOG.idiom(4)
def open_log(script):
    script.add(f'log = open(os.path.join(output, "train.log"), "{script.rng.choice(["w", "a"])}")')
    add_log_writer(script)


@LOG.idiom(2)
def read_write_log(script):
    script.add(f'log = open(os.path.join(output, "train.log"), "{script.rng.choice(["w+", "a+"])}")')
    add_log_writer(script)


def add_log_writer(script):
    flush = script.rng.choice(["", "\nself.log.flush()"])
    closing = script.rng.choice([{}, {"end": "self.log.close()"}])
    add_class(script, "WriteLog", "log", step_end=f'self.log.write(f"{LOG_LINE}\\n"){flush}', **closing)


@LOG.idiom(2)
def reopened_log(script):
    body = f'with open(os.path.join(self.output, "loss.log"), "a+") as file:\n    print(f"{LOG_LINE}", file=file)'
    add_class(script, "AppendLog", "output", step_end=body)


@LOG.idiom(2)
def logging_handler(script):
    script.add(
        f"""
        logger = logging.getLogger("train")
        logger.setLevel(logging.INFO)
        logger.addHandler(logging.FileHandler(os.path.join(output, "run.log"), "{script.rng.choice("aw")}"))
        """,
        modules="logging",
    )
    add_class(script, "LogLoss", "logger", step_end=f'self.logger.info(f"{LOG_LINE}")')


@LOG.idiom(1)
def csv_log(script):
    script.add(
        """
        table = open(os.path.join(output, "history.csv"), "w", newline="")
        writer = csv.writer(table)
        writer.writerow(["epoch", "loss"])
        """,
        modules="csv",
    )
    body = 'self.writer.writerow([params.cur_epoch_num, f"{read_loss(params):.6f}"])'
    add_class(script, "WriteRow", "table, writer", epoch_end=body, end="self.table.close()")


@CALLBACKS.idiom(4)
def time_monitor(script):
    script.add_callback("train.TimeMonitor(steps_per_epoch)")


@CALLBACKS.idiom(12)
def model_checkpoint(script):
    interval = script.rng.choice(["steps_per_epoch", script.rng.randint(2, 7)])
    options = f"save_checkpoint_steps={interval}, keep_checkpoint_max={script.rng.choice([2, 5, 50])}"
    saver = f'train.ModelCheckpoint("net", output, train.CheckpointConfig({options}))'
    if script.is_sharded and not script.has("batch_norm") and script.rng.random() < 0.5:
        script.add(f"if rank == 0:\n    callbacks.append({saver})")
    else:
        script.add_callback(saver)


@CALLBACKS.idiom(4, when=can_evaluate)
def periodic_evaluation(script):
    body = f"""
        if params.cur_epoch_num >= {script.draw_epoch()}:
            score = self.model.eval(self.validation, dataset_sink_mode=False)["score"]
            print(f"[epoch {{params.cur_epoch_num}}] score {{score:.6f}}")
    """
    add_class(script, "Evaluate", "model, validation", epoch_end=body)


@CALLBACKS.idiom(2, when=can_evaluate)
def direct_evaluation(script):
    body = f"""
        if params.cur_step_num % {script.rng.randint(5, 19)} == 0:
            self.net.set_train(False)
            logits = [self.net(x).asnumpy() for x, _ in self.validation.create_tuple_iterator(num_epochs=1)]
            self.net.set_train(True)
            print(f"[step {{params.cur_step_num}}] largest logit {{np.max(logits):.6f}}")
    """
    add_class(script, "Predict", "net, validation", step_end=body)


@CALLBACKS.idiom(4, when=can_evaluate)
def best_model(script):
    body = f"""
        score = {"" if script.is_classifier else "-"}self.model.eval(self.validation, dataset_sink_mode=False)["score"]
        if score > self.best + 1e-3:
            self.best = score
            ms.save_checkpoint(self.net, os.path.join(self.output, "best.ckpt"))
            print(f"[epoch {{params.cur_epoch_num}}] new best {{score:.6f}}")
    """
    add_class(script, "SaveBest", "model, net, validation, output", 'self.best = float("-inf")', epoch_end=body)


@CALLBACKS.idiom(3, when=lambda script: can_evaluate(script) and not (script.is_sharded and script.is_classifier))
def early_stopping(script):
    """It needs the metrics of `Model.fit`. Under msrun, it raises an error for an accuracy of 0."""
    options = f'min_delta=0.01, patience={script.rng.randint(1, 3)}, mode="{"max" if script.is_classifier else "min"}"'
    script.add_callback(f'train.EarlyStopping("score", {options})')


@CALLBACKS.idiom(1.5)
def step_limit(script):
    add_class(
        script, "Stop", step_end=f"if params.cur_step_num >= {script.draw_step()}:\n    run_context.request_stop()"
    )


@CALLBACKS.idiom(3)
def counters(script):
    add_class(
        script,
        "Count",
        state='self.counts = {"steps": 0}',
        step_end='self.counts["steps"] += 1',
        epoch_end='self.counts[f"epoch {params.cur_epoch_num}"] = self.counts["steps"]',
        end='print(f"[end] counts {self.counts}")',
    )


@CALLBACKS.idiom(2)
def weight_average(script):
    body = f"""
        if params.cur_epoch_num >= {script.draw_epoch()}:
            self.snapshots.append(self.net.head.weight.asnumpy().copy())
    """
    end = 'if self.snapshots:\n    np.save(os.path.join(self.output, "average.npy"), np.mean(self.snapshots, 0))'
    add_class(script, "AverageWeights", "net, output", "self.snapshots = []", epoch_end=body, end=end)


@CALLBACKS.idiom(1)
def lambda_callback(script):
    text = "[epoch {context.original_args().cur_epoch_num}] norm {np.linalg.norm(net.head.weight.asnumpy()):.6f}"
    script.add_callback(f'train.LambdaCallback(on_train_epoch_end=lambda context: print(f"{text}"))')


@CALLBACKS.idiom(1, differs=True)
def random_preview(script):
    body = 'print(f"[epoch {params.cur_epoch_num}] previewing sample {np.random.randint(1000)}")'
    add_class(script, "Preview", epoch_end=body)


@CALLBACKS.idiom(1.5)
def summary_collector(script):
    options = 'num_process=1, collect_specified_data={"collect_metric": True}, keep_default_action=False'
    script.add_callback(f'train.SummaryCollector(os.path.join(output, "summary"), collect_freq=1, {options})')


def add_change(script, name, arguments, change, *, first=None):
    """Add a callback that changes the training from a drawn epoch or step on."""
    if first or script.rng.random() < 0.6:
        methods = {
            "epoch_begin": f"if params.cur_epoch_num >= {first or script.draw_epoch()}:\n{indent(change, '    ')}"
        }
    else:
        methods = {"step_end": f"if params.cur_step_num >= {script.draw_step()}:\n{indent(change, '    ')}"}
    add_class(script, name, arguments, **methods)


@CALLBACKS.idiom(3, when=having("batch_norm"), refusable=True)
def frozen_norm(script):
    add_change(script, "FreezeNorm", "net", "self.net.middle.set_train(False)", first=script.rng.choice([1, 1, None]))


@CALLBACKS.idiom(0.4, refusable=True)
def frozen_weight(script):
    add_change(script, "FreezeHead", "net", "self.net.head.weight.requires_grad = False")


@CALLBACKS.idiom(3, when=having("configured_loss"), refusable=True)
def dict_schedule(script):
    bookkeeping = script.rng.choice(["", *2 * ['\nself.config["epoch"] = params.cur_epoch_num']])
    add_change(script, "RaisePenalty", "config", f'self.config["penalty"] = 0.5{bookkeeping}')


@CALLBACKS.idiom(0.6, refusable=True)
def attribute_schedule(script):
    add_change(script, "Anneal", "net", "self.net.temperature = 2.0")


@CALLBACKS.idiom(1, when=having("indexable_source"), refusable=True)
def source_schedule(script):
    add_change(script, "ScaleSamples", "samples", "self.samples.scale = 0.5")


@CALLBACKS.idiom(0.8, when=having("constant_rate"), refusable=True)
def assigned_rate(script):
    add_change(
        script, "DropRate", "optimizer", "ops.assign(self.optimizer.learning_rate, ms.Tensor(0.001, ms.float32))"
    )


@CALLBACKS.idiom(1, when=lambda script: script.has("constant_rate") and script.has("stock_model"), refusable=True)
def rate_scheduler(script):
    script.add_callback(
        f"train.LearningRateScheduler(lambda rate, step: rate * 0.5 if step == {script.draw_step()} else rate)"
    )
