"""A wrapper that modifies the rank process as `params` specifies, then builds another program."""

import dataclasses
import importlib.util
import os
import random
import sys
import time
from pathlib import Path

import mindspore as ms
import numpy as np
from mindspore import Tensor, nn, ops


def inner(path):
    """Import the wrapped program by its file."""
    spec = importlib.util.spec_from_file_location("inner_program", path)
    module = importlib.util.module_from_spec(spec)
    # MindSpore looks a traced function's names up in its module, by name.
    sys.modules["inner_program"] = module
    spec.loader.exec_module(module)
    return module


def train_something_else():
    """Train another network, with its own dropout and random numbers, in this very process."""
    network = nn.SequentialCell(nn.Conv2d(1, 8, 3), nn.BatchNorm2d(8), nn.ReLU(), nn.Flatten(), nn.Dropout(p=0.5),
                                nn.Dense(8 * 100, 3))  # fmt: skip
    network.set_train()
    optimizer = nn.AdamWeightDecay(network.trainable_params(), learning_rate=0.01)

    def loss(x, y):
        return ops.cross_entropy(network(x), y)

    step = ms.value_and_grad(loss, None, optimizer.parameters)
    draw = np.random.default_rng(99)
    for _ in range(7):
        x = Tensor(draw.standard_normal((5, 1, 10, 10)).astype(np.float32))
        _, gradients = step(x, Tensor(draw.integers(0, 3, 5).astype(np.int32)))
        optimizer(gradients)


def abort_at(points):
    """Make the rank drop each of the (phase, step) points once, as an abort at that point does."""
    from workers.common.errors import StepAborted
    from workers.common.wire.activity import ActivityPage

    left = [tuple(point) for point in points]
    enter = ActivityPage.enter

    def enter_or_abort(self, phase, step):
        enter(self, phase, step)
        if (phase.name, step) in left:
            left.remove((phase.name, step))
            raise StepAborted(f"told to stop in {phase.name} of step {step}")

    ActivityPage.enter = enter_or_abort


def stick(rank, step):
    """Make one rank write its piece of a step's checkpoint for ever, as on a disk that is stuck."""
    import workers.common.storage.checkpoints.checkpoint

    write = workers.common.storage.checkpoints.checkpoint.write_piece

    def stuck(storage, save, *rest):
        if save.step == step:
            time.sleep(600)
        return write(storage, save, *rest)

    if os.path.basename(os.getcwd()) == rank:
        workers.common.storage.checkpoints.checkpoint.write_piece = stuck


def shift_dropout():
    """Draw every dropout key from another seed."""
    import workers.compute.engine.model

    keys = workers.compute.engine.model.keys

    def other_keys(seed, step, micro_batch, layers):
        return keys(seed + 1, step, micro_batch, layers)

    workers.compute.engine.model.keys = other_keys


def share_no_weights(step):
    """Make the rank drop a step after it has updated its share of the weights, before it has the others'."""
    import workers.compute.engine.step
    from workers.common.errors import StepAborted

    share, calls = workers.compute.engine.step.all_gather_weights, []

    def share_or_abort(*given):
        calls.append(1)
        if len(calls) == step:
            raise StepAborted("told to stop before the weights are shared")
        share(*given)

    workers.compute.engine.step.all_gather_weights = share_or_abort


def start_scale(scale):
    """Multiply the first loss by another number."""
    import workers.compute.cells.loss_scale

    workers.compute.cells.loss_scale.INITIAL_SCALE = scale


def chain():
    """Add each micro-batch's gradients to the sum of those before, not along the tree."""
    import workers.compute.engine.accumulation

    workers.compute.engine.accumulation.merges_after = lambda node, micro_batch, _: int(micro_batch > node[0])


def watch_buckets(size):
    """Use small buckets, and create the file `overlapped` if one starts while gradients are still missing."""
    from workers.collectives import buckets

    buckets.BUCKET, mark_ready = size, buckets.BucketedReduce.mark_ready

    def mark_and_record(self, name):
        if self._started:
            Path("overlapped").touch()
        mark_ready(self, name)

    buckets.BucketedReduce.mark_ready = mark_and_record


def record_memory(every):
    """Append the resident bytes, Python allocations and open files to `memory.txt` every few steps."""
    from workers.compute.engine.step import Step
    from workers.data.prefetch import loader

    loader.is_input_bound = lambda *_: False  # a busy machine would start the prefetch worker, which has a socket
    apply = Step.apply

    def record_and_apply(self, step=0, *rest):
        if step % every == every - 1:
            resident = int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
            with open("memory.txt", "a") as file:
                print(resident, sys.getallocatedblocks(), len(os.listdir("/proc/self/fd")), file=file)
        apply(self, step, *rest)

    Step.apply = record_and_apply


def await_plans():
    """Begin each step but the last only once a newer plan has arrived, so that each generation has one step."""
    from workers.rank.hooks import PROGRAM_HOOKS, Hook

    class PlanGate(Hook):
        def before_step(self):
            if self._rank_state.state.step + 1 < self._rank_state.steps_total:
                self._rank_state.channel.wait_plan(self._generation.plan.generation)

    PROGRAM_HOOKS.append(PlanGate)


def add_checks(ctx):
    """Install the hooks that observe or pace the rank, and do not change its results."""
    if ctx.params.get("awaits_plans"):
        await_plans()
    if ctx.params.get("checks_release"):
        from tests.support.released_generations import require_released_generations

        require_released_generations()
    if ctx.params.get("record_memory"):
        record_memory(ctx.params["record_memory"])


def build(ctx):
    add_checks(ctx)
    if ctx.params.get("bucket"):
        watch_buckets(ctx.params["bucket"])
    if ctx.params.get("chained"):
        chain()
    if ctx.params.get("first_scale"):
        start_scale(ctx.params["first_scale"])
    if ctx.params.get("used"):
        train_something_else()
    if ctx.params.get("shift_dropout"):
        shift_dropout()
    if ctx.params.get("stuck"):
        stick(*ctx.params["stuck"])
    random.seed(ctx.seed)
    np.random.seed(ctx.seed)
    ms.set_seed(ctx.seed)
    ctx.asset = Path(ctx.params["path"]).with_name
    program = inner(ctx.params["path"]).build(ctx)
    if ctx.params.get("only") in (None, os.path.basename(os.getcwd())):
        abort_at(ctx.params.get("aborts", []))
        if ctx.params.get("unshared"):
            share_no_weights(ctx.params["unshared"])
    if "momentum" in ctx.params:
        rate = ctx.params["momentum"]
        program = dataclasses.replace(program, optimizer=lambda weights: nn.Momentum(weights, rate, 0.9))
    return program
