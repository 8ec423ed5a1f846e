"""Training cells. They define `model`."""

from textwrap import dedent, indent

from tests.elastic.generated.script import Slot, having, lacking

CELL = Slot("cell", "# Training cell")
GRADIENTS = """
loss = self.network(x, y)
gradients = self.grad_reducer(self.grad_no_sens(self.network, self.weights)(x, y))
"""
STEP_COUNTER = 'self.step = ms.Parameter(ms.Tensor(0, ms.int32), name="step", requires_grad=False)'
HYPER_MAP = "self.hyper_map = ops.HyperMap()"
is_unscaled = lacking("fixed_loss_scale")
has_two_workers = lacking("one_worker")


def describe_metrics(script):
    return f'metrics={{"score": train.{"Accuracy" if script.is_classifier else "MAE"}()}}'


def add_model(script, cell):
    script.add(f"""
        train_cell = {cell}
        evaluation = nn.WithEvalCell(net, loss_fn)
        model = ms.Model(train_cell, eval_network=evaluation, eval_indexes=[0, 1, 2], {describe_metrics(script)})
    """)


def add_cell(script, *construct, attributes=""):
    """Add a subclass of TrainOneStepCell, given the blocks of its `construct`."""

    def join(*blocks):
        return indent("\n".join(dedent(block).strip() for block in blocks if block), " " * 8)

    constructor = join("super().__init__(network, optimizer)", attributes)
    script.define(
        "class TrainStep(nn.TrainOneStepCell):\n"
        f"    def __init__(self, network, optimizer):\n{constructor}\n\n"
        f"    def construct(self, x, y):\n{join(*construct)}"
    )
    add_model(script, "TrainStep(nn.WithLossCell(net, loss_fn), optimizer)")


@CELL.idiom(10)
def stock_model(script):
    options = ", ".join([describe_metrics(script), *script.model_options])
    script.add(f"model = ms.Model(net, loss_fn, optimizer, {options})")


@CELL.idiom(2, when=is_unscaled)
def stock_cell(script):
    add_model(script, "nn.TrainOneStepCell(nn.WithLossCell(net, loss_fn), optimizer)")


@CELL.idiom(1.5, when=is_unscaled)
def value_and_grad_cell(script):
    add_cell(
        script,
        """
        loss, gradients = self.grad_fn(x, y)
        return ops.depend(loss, self.optimizer(self.grad_reducer(gradients)))
        """,
        attributes="self.grad_fn = ms.value_and_grad(network, None, optimizer.parameters)",
    )


@CELL.idiom(1.5, when=is_unscaled)
def loss_scaling_cell(script):
    add_cell(
        script,
        """
        loss = self.network(x, y)
        gradients = self.grad(self.network, self.weights)(x, y, ops.fill(loss.dtype, loss.shape, self.scale))
        gradients = self.hyper_map(ops.partial(ops.mul, 1 / self.scale), self.grad_reducer(gradients))
        is_finite = ops.isfinite(ops.addn(self.hyper_map(ops.sum, gradients)))
        if is_finite:
            self.optimizer(gradients)
        return loss, ops.logical_not(is_finite)
        """,
        attributes=f"self.scale = 256.0\n{HYPER_MAP}",
    )


def draw_clipping(script, gradients):
    norm = f"ops.clip_by_global_norm({gradients}, 0.3)"
    return script.rng.choice([norm, f"ops.clip_by_value({gradients}, -0.05, 0.05)"])


@CELL.idiom(2.5, when=is_unscaled)
def clipping_cell(script):
    add_cell(script, GRADIENTS, f"self.optimizer({draw_clipping(script, 'gradients')})\nreturn loss")


@CELL.idiom(1, when=is_unscaled, refusable=having("data_parallel"))
def clipping_before_reduction(script):
    add_cell(
        script,
        f"""
        loss = self.network(x, y)
        gradients = self.grad_no_sens(self.network, self.weights)(x, y)
        self.optimizer(self.grad_reducer({draw_clipping(script, "gradients")}))
        return loss
        """,
    )


@CELL.idiom(1.5, when=is_unscaled)
def accumulating_cell(script):
    script.define("def clear(total):\n    return ops.assign(total, ops.zeros_like(total))")
    add_cell(
        script,
        GRADIENTS,
        f"""
        self.hyper_map(ops.assign_add, self.totals, gradients)
        ops.assign_add(self.step, ms.Tensor(1, ms.int32))
        if self.step % {script.rng.randint(2, 5)} == 0:
            self.optimizer(self.totals)
            self.hyper_map(clear, self.totals)
        return loss
        """,
        attributes=f'{STEP_COUNTER}\nself.totals = self.weights.clone("total", "zeros")\n{HYPER_MAP}',
    )


@CELL.idiom(1.5, when=is_unscaled)
def averaging_cell(script):
    script.define("def update_average(average, weight):\n    return ops.assign(average, 0.9 * average + 0.1 * weight)")
    add_cell(
        script,
        GRADIENTS,
        f"""
        self.optimizer(gradients)
        ops.assign_add(self.step, ms.Tensor(1, ms.int32))
        if self.step >= {script.draw_step()}:
            self.hyper_map(update_average, self.averages, self.weights)
        return loss
        """,
        attributes=f'{STEP_COUNTER}\nself.averages = self.weights.clone("ema", "zeros")\n{HYPER_MAP}',
    )


@CELL.idiom(1.2, when=is_unscaled, refusable=True, differs=having("data_parallel"))
def loss_threshold_cell(script):
    """Under msrun, each worker would branch on its own loss."""
    limit = 0.9 if script.is_classifier else 0.3
    add_cell(
        script,
        GRADIENTS,
        f"""
        ops.assign_add(self.step, ms.Tensor(1, ms.int32))
        if self.step < {script.draw_step()} or loss < {limit}:
            self.optimizer(gradients)
        return loss
        """,
        attributes=STEP_COUNTER,
    )


@CELL.idiom(
    10,
    when=lambda script: script.has("corrupt_label") and is_unscaled(script),
    refusable=True,
    differs=having("data_parallel"),
)
def spike_skipping_cell(script):
    add_cell(script, GRADIENTS, "if loss < 10:\n    self.optimizer(gradients)\nreturn loss")


@CELL.idiom(1.5, when=is_unscaled)
def returned_penalty(script):
    add_cell(
        script,
        GRADIENTS,
        """
        penalty = 0.1 * ops.addn(self.hyper_map(self.l2_loss, self.weights))
        self.optimizer(gradients)
        return loss + penalty
        """,
        attributes=f"self.l2_loss = ops.L2Loss()\n{HYPER_MAP}",
    )


@CELL.idiom(0.8, when=lacking("fixed_loss_scale", "data_parallel"), refusable=has_two_workers)
def returned_perplexity(script):
    add_cell(script, GRADIENTS, "self.optimizer(gradients)\nreturn ops.exp(loss)")


@CELL.idiom(0.8, when=is_unscaled, refusable=True)
def edited_inputs(script):
    add_cell(
        script,
        f"""
        ops.assign_add(self.step, ms.Tensor(1, ms.int32))
        if self.step >= {script.draw_step()}:
            x = x * 0.5
        """,
        GRADIENTS,
        "self.optimizer(gradients)\nreturn loss",
        attributes=STEP_COUNTER,
    )
