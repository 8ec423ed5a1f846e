"""Networks, losses, schedules and optimizers. They define `net`, `loss_fn` and `optimizer`."""

from tests.elastic.generated.script import Slot, having, lacking

NETWORK = Slot("network", "# Network and optimizer")
WEIGHTS = Slot("weights")
LOSS = Slot("loss")
SCHEDULE = Slot("schedule")
OPTIMIZER = Slot("optimizer")


def add_network(script, middle, hidden="self.middle(self.first(x))", *, has_bias=True):
    activation = script.rng.choice(["Tanh", "ReLU", "Sigmoid"])
    script.define(f"""
        class Net(nn.Cell):
            def __init__(self):
                super().__init__()
                self.first = nn.Dense(6, 8, has_bias={has_bias})
                self.middle = {middle}
                self.activation = nn.{activation}()
                self.head = nn.Dense(8, 3)
                self.temperature = 1.0

            def construct(self, x):
                hidden = {hidden}
                return self.head(self.activation(hidden)) / self.temperature
    """)
    script.add("net = Net()")


@NETWORK.idiom(4)
def perceptron(script):
    add_network(script, "nn.Identity()")


@NETWORK.idiom(1)
def residual_block(script):
    add_network(script, "nn.SequentialCell(nn.Tanh(), nn.Dense(8, 8))", "self.first(x) + self.middle(self.first(x))")


@NETWORK.idiom(1)
def layer_norm(script):
    add_network(script, "nn.LayerNorm((8,), epsilon=1e-5)")


@NETWORK.idiom(1)
def convolution(script):
    add_network(script, "nn.Conv2d(2, 2, 2)", "self.middle(self.first(x).reshape(-1, 2, 2, 2)).reshape(-1, 8)")


@NETWORK.idiom(3.5)
def batch_norm(script):
    """A bias before it would have a gradient of pure rounding errors, which Adam amplifies."""
    add_network(script, "nn.BatchNorm1d(8, eps=1e-2)", has_bias=False)


@NETWORK.idiom(0.6, differs=True, reruns=having("graph_mode", "jit_step"))
def dropout(script):
    add_network(script, "nn.Dropout(p=0.2)")


def can_evaluate(script):
    """Under msrun, each worker would evaluate with moving statistics of its own."""
    return not (script.is_sharded and script.has("batch_norm"))


@WEIGHTS.idiom(7)
def default_weights(script):
    pass


@WEIGHTS.idiom(1)
def initialized_weights(script):
    script.add("""
        for _, cell in net.cells_and_names():
            if isinstance(cell, nn.Dense):
                cell.weight.set_data(ms.common.initializer.initializer("xavier_uniform", cell.weight.shape))
    """)


@WEIGHTS.idiom(1)
def frozen_layer(script):
    script.add("for parameter in net.first.get_parameters():\n    parameter.requires_grad = False")


@WEIGHTS.idiom(4, when=having("pynative_mode"))
def gradient_hook(script):
    gradient = script.rng.choice(["gradient * 0.3", "ops.clamp(gradient, -0.05, 0.05)"])
    script.add(f"net.head.weight.register_hook(lambda gradient: {gradient})")


def draw_criterion(script):
    if script.is_classifier:
        choices = ['SoftmaxCrossEntropyWithLogits(sparse=True, reduction="mean")', "CrossEntropyLoss()"]
    else:
        choices = ["MSELoss()", 'SmoothL1Loss(reduction="mean")']
    return f"nn.{script.rng.choice(choices)}"


@LOSS.idiom(5)
def stock_loss(script):
    script.add(f"loss_fn = {draw_criterion(script)}")


@LOSS.idiom(2)
def configured_loss(script):
    script.define(f"""
        class PenalizedLoss(nn.Cell):
            def __init__(self, config):
                super().__init__()
                self.config = config
                self.criterion = {draw_criterion(script)}

            def construct(self, logits, labels):
                return self.criterion(logits, labels) + self.config["penalty"] * ops.square(logits).mean()
    """)
    script.add('config = {"penalty": 0.05}\nloss_fn = PenalizedLoss(config)')


@SCHEDULE.idiom(4)
def constant_rate(script):
    script.add(f"rate = {script.rng.choice([0.01, 0.02, 0.03])}")


@SCHEDULE.idiom(2)
def warm_up_list(script):
    steps = f"range({script.epochs} * steps_per_epoch)"
    script.add(f"rate = [0.02 * group_size * min(1.0, (step + 1) / {script.draw_step()}) for step in {steps}]")


@SCHEDULE.idiom(2)
def piecewise_rate(script):
    milestones = f"[{script.draw_epoch()} * steps_per_epoch, {script.epochs} * steps_per_epoch]"
    script.add(f"rate = nn.piecewise_constant_lr({milestones}, [0.03, 0.003])")


@SCHEDULE.idiom(1)
def cosine_rate(script):
    script.add(
        f"rate = nn.cosine_decay_lr(0.001, 0.03, {script.epochs} * steps_per_epoch, steps_per_epoch, {script.epochs})"
    )


@SCHEDULE.idiom(1)
def schedule_cell(script):
    script.add(f"rate = nn.ExponentialDecayLR(0.03, 0.5, {script.draw_step()}, is_stair=True)")


@OPTIMIZER.idiom(2)
def sgd(script):
    script.add("optimizer = nn.SGD(net.trainable_params(), rate, momentum=0.5, weight_decay=0.01)")


@OPTIMIZER.idiom(3)
def momentum(script):
    script.add(f"optimizer = nn.Momentum(net.trainable_params(), rate, 0.9, use_nesterov={script.rng.random() < 0.3})")


@OPTIMIZER.idiom(3)
def adaptive_optimizer(script):
    """A large epsilon keeps rounding errors in small gradients from becoming full updates.

    RMSProp gets a slow decay instead. Its CPU kernel adds epsilon outside the square root in vectorized code and
    inside it otherwise, and plain MindSpore divides the work between the two by timing.
    """
    kind, option = script.rng.choice([("Adam", "eps=1e-3"), ("AdamWeightDecay", "eps=1e-3"), ("RMSProp", "decay=0.99")])
    script.add(f"optimizer = nn.{kind}(net.trainable_params(), rate, {option})")


@OPTIMIZER.idiom(2)
def parameter_groups(script):
    script.add("""
        decayed = [item for item in net.trainable_params() if item.ndim > 1]
        others = [item for item in net.trainable_params() if item.ndim == 1]
        groups = [{"params": decayed, "weight_decay": 0.02}, {"params": others}]
        groups.append({"order_params": net.trainable_params()})
        optimizer = nn.Momentum(groups, rate, 0.9)
    """)


@OPTIMIZER.idiom(1, when=lacking("gradient_hook"))
def fixed_loss_scale(script):
    script.add("optimizer = nn.Momentum(net.trainable_params(), rate, 0.9, loss_scale=128.0)")
    script.model_options.append("loss_scale_manager=ms.FixedLossScaleManager(128.0, drop_overflow_update=False)")
