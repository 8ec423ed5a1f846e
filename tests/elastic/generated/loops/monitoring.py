"""What a loop does around its steps: it reports losses, validates, adapts the learning rate, and writes files.

Numbers are printed in full, so equal lines mean equal bits.
"""

from tests.elastic.generated.idioms.networks import can_evaluate
from tests.elastic.generated.loops.script import nest
from tests.elastic.generated.script import Slot, having

MONITOR = Slot("monitor", counts=(1, 1, 2))
EVALUATION = Slot("evaluation")
CONTROL = Slot("control", counts=(0, 1, 2, 2, 3))
LOG = Slot("log", counts=(0, 1, 1, 2))
STOPPING = Slot("stopping")
MIN_EPOCHS = 4
"""A loop that stops early must still last long enough for a kill after its first checkpoint."""
validates = having("summed_validation", "metric_validation", "concatenated_validation")


def draw_read(script):
    return script.rng.choice(["loss.item()", "float(loss)", "float(loss.asnumpy())", "loss.asnumpy().item()"])


@MONITOR.idiom(4)
def periodic_loss(script):
    line = script.format_print(f"[step {{step}}] loss {{{script.rng.choice(['loss', draw_read(script)])}}}")
    script.add_to("after_step", nest(f"if step % {script.rng.randint(1, 4)} == 0:", line))


@MONITOR.idiom(3)
def listed_losses(script):
    script.add_to("before_epoch", "losses = []")
    script.add_to("after_step", f"losses.append({draw_read(script)})")
    script.add_to("after_epoch", script.format_print("[step {step}] mean loss {np.mean(losses)}"))


@MONITOR.idiom(2)
def summed_loss_tensor(script):
    script.add_to("before_epoch", "total = 0")
    script.add_to("after_step", script.rng.choice(["total += loss", "total = total + loss * x.shape[0]"]))
    script.add_to("after_epoch", script.format_print("[step {step}] total loss {total.item()}"))


@MONITOR.idiom(2)
def kept_loss_tensors(script):
    script.add("kept = []")
    script.add_to("after_step", "kept.append(loss)")
    script.add_to("after_training", script.format_print("[step {step}] losses {[each.item() for each in kept]}"))


@MONITOR.idiom(1.5)
def average_meter(script):
    script.define("""
        class AverageMeter:
            def __init__(self):
                self.total = 0.0
                self.count = 0

            def update(self, value, count):
                self.total += value * count
                self.count += count
    """)
    script.add("meter = AverageMeter()")
    script.add_to("after_step", f"meter.update({draw_read(script)}, len(x))")
    script.add_to("after_epoch", script.format_print("[step {step}] average {meter.total / meter.count}"))


@MONITOR.idiom(2)
def epoch_time(script):
    clock = script.rng.choice(["time.time()", "time.perf_counter()"])
    script.modules.add("time")
    script.add_to("before_epoch", f"started = {clock}")
    script.add_to("after_epoch", script.format_print(f"[step {{step}}] the epoch took {{{clock} - started:.3f}} s"))


@MONITOR.idiom(1)
def finite_loss_check(script):
    script.add_to("after_step", 'if ops.isnan(loss):\n    raise ValueError("the loss is NaN")')


def add_evaluation(script, *blocks):
    """Define `evaluate()`, whose result is better if it is lower."""
    script.add(nest("def evaluate():", "net.set_train(False)", *blocks))
    script.add_to("after_epoch", "score = evaluate()", script.format_print("[step {step}] score {score}"))


@EVALUATION.idiom(2)
def no_validation(script):
    pass


@EVALUATION.idiom(3, when=can_evaluate)
def summed_validation(script):
    add_evaluation(
        script,
        """
        error = 0.0
        for x, y in validation.create_tuple_iterator():
            error += loss_fn(net(x), y).asnumpy()
        return float(error)
        """,
    )


@EVALUATION.idiom(2, when=can_evaluate)
def metric_validation(script):
    script.add(f"metric = train.{'Accuracy' if script.is_classifier else 'MAE'}()")
    result = f"return {'1 - ' if script.is_classifier else ''}float(metric.eval())"
    add_evaluation(script, "metric.clear()\nfor x, y in validation:\n    metric.update(net(x), y)", result)


@EVALUATION.idiom(1, when=can_evaluate)
def concatenated_validation(script):
    logits = "logits = ops.cat([net(x) for x, _ in validation])"
    add_evaluation(script, logits, "return loss_fn(logits, ms.Tensor(y_valid)).item()")


def has_assignable_rate(script):
    return script.has("constant_rate") and not script.has("experimental_optimizer", "parameter_groups")


@CONTROL.idiom(6, when=validates)
def best_checkpoint(script):
    script.add('best = float("inf")')
    script.add_to(
        "after_epoch",
        """
        if score < best:
            best = score
            ms.save_checkpoint(net, os.path.join(output, "best.ckpt"))
        """,
    )


@CONTROL.idiom(4, when=having("best_checkpoint"))
def rollback(script):
    load = 'ms.load_param_into_net(net, ms.load_checkpoint(os.path.join(output, "best.ckpt")))'
    script.add_to("after_epoch", nest(f"if epoch == {script.draw_epoch()}:", load))


@CONTROL.idiom(2, when=validates)
def best_weights_in_memory(script):
    script.add('lowest = float("inf")')
    copy = script.rng.choice(["item.clone()", "ms.Parameter(item.asnumpy().copy())"])
    state = f"state = {{item.name: {copy} for item in net.get_parameters()}}"
    script.add_to("after_epoch", nest("if score < lowest:", "lowest = score", state))
    script.add_to("after_training", "ms.load_param_into_net(net, state)")


@CONTROL.idiom(4, when=lambda script: validates(script) and has_assignable_rate(script))
def manual_plateau(script):
    script.add('previous = float("inf")')
    script.add_to(
        "after_epoch",
        """
        if score > previous - 0.05:
            ops.assign(optimizer.learning_rate, optimizer.learning_rate * 0.5)
        previous = score
        """,
    )


@CONTROL.idiom(3, when=has_assignable_rate)
def manual_decay(script):
    script.add_to("before_epoch", "ops.assign(optimizer.learning_rate, ms.Tensor(rate * 0.8**epoch, ms.float32))")


@CONTROL.idiom(20, when=having("experimental_optimizer"))
def epoch_scheduler(script):
    kinds = ["StepLR(optimizer, 2, 0.5)", "ExponentialLR(optimizer, 0.8)", "CosineAnnealingLR(optimizer, 9)"]
    script.add(f"scheduler = optim.lr_scheduler.{script.rng.choice(kinds)}")
    script.add_to("after_epoch", "scheduler.step()")


@CONTROL.idiom(20, when=lambda script: validates(script) and script.has("experimental_optimizer"))
def plateau_scheduler(script):
    script.add("plateau = optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0, threshold=0.1)")
    script.add_to("after_epoch", "plateau.step(score)")


@CONTROL.idiom(2)
def tensor_average(script):
    script.add("averages = [item * 1 for item in net.trainable_params()]")
    update = "averages = [0.9 * old + 0.1 * new for old, new in zip(averages, net.trainable_params())]"
    script.add_to("after_step", update)
    script.add_to(
        "after_training", "for item, averaged in zip(net.trainable_params(), averages):\n    item.set_data(averaged)"
    )


@CONTROL.idiom(1.5)
def numpy_average(script):
    script.add("snapshots = []")
    script.add_to("after_epoch", "snapshots.append(net.head.weight.asnumpy().copy())")
    script.add_to("after_training", 'np.save(os.path.join(output, "average.npy"), np.mean(snapshots, 0))')


@CONTROL.idiom(3)
def rotated_checkpoints(script):
    script.add("saved = []")
    script.add_to(
        "after_epoch",
        f"""
        saved.append(os.path.join(output, f"step-{{step}}.ckpt"))
        ms.save_checkpoint(net, saved[-1], append_dict={{"epoch": epoch}})
        if len(saved) > {script.rng.choice([1, 2, 50])}:
            os.remove(saved.pop(0))
        """,
    )


@CONTROL.idiom(1.5)
def replaced_checkpoint(script):
    script.add_to(
        "after_epoch",
        """
        ms.save_checkpoint(net, os.path.join(output, "partial.ckpt"))
        os.replace(os.path.join(output, "partial.ckpt"), os.path.join(output, "last.ckpt"))
        """,
    )


@CONTROL.idiom(1)
def epoch_predictions(script):
    predictions = 'np.save(os.path.join(output, f"logits-{step}.npy"), net(ms.Tensor(x_valid)).asnumpy())'
    script.add_to("after_epoch", "net.set_train(False)", predictions)


@LOG.idiom(4)
def open_step_log(script):
    script.add(f'log = open(os.path.join(output, "train.log"), "{script.rng.choice(["w", "a", "w+"])}")')
    flush = script.rng.choice(["", "log.flush()"])
    script.add_to("after_step", f'log.write(f"step {{step}} loss {{{draw_read(script)}}}\\n")', flush)


@LOG.idiom(3)
def reopened_epoch_log(script):
    opening = 'with open(os.path.join(output, "loss.log"), "a") as file:'
    script.add_to("after_epoch", nest(opening, f"print(epoch, {draw_read(script)}, file=file)"))


@LOG.idiom(3)
def timestamped_logging(script):
    script.add(
        f"""
        handler = logging.FileHandler(os.path.join(output, "run.log"), "{script.rng.choice("aw")}")
        handler.setFormatter(logging.Formatter("%(asctime)s %(message)s", "%Y%m%d-%H%M%S"))
        logger = logging.getLogger("train")
        logger.setLevel(logging.INFO)
        logger.addHandler(handler)
        """,
        modules="logging",
    )
    script.add_to("after_step", f'logger.info("step %d loss %r", step, {draw_read(script)})')


@LOG.idiom(1.5)
def csv_history(script):
    script.add(
        """
        table = open(os.path.join(output, "history.csv"), "w", newline="")
        writer = csv.writer(table)
        writer.writerow(["epoch", "loss"])
        """,
        modules="csv",
    )
    script.add_to("after_epoch", f"writer.writerow([epoch, {draw_read(script)}])")


@LOG.idiom(1.5)
def rewritten_history(script):
    script.add("history = []", modules="json pathlib")
    write = 'pathlib.Path(output, "history.json").write_text(json.dumps(history))'
    script.add_to("after_epoch", f'history.append({{"epoch": epoch, "loss": {draw_read(script)}}})', write)


@STOPPING.idiom(5)
def all_epochs(script):
    pass


@STOPPING.idiom(2, when=validates)
def patience(script):
    script.add('record, stale_epochs = float("inf"), 0')
    script.add_to(
        "after_epoch",
        f"""
        record, stale_epochs = (score, 0) if score < record - 0.05 else (record, stale_epochs + 1)
        if stale_epochs >= {script.rng.randint(1, 2)} and epoch >= {MIN_EPOCHS}:
            break
        """,
    )
