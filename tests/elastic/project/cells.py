"""Networks and training cells in the styles of public projects."""

import mindspore as ms
from mindspore import Parameter, Tensor, nn, ops


class Net(nn.Cell):
    def __init__(self, middle=None):
        super().__init__()
        self.first = nn.Dense(6, 8)
        self.middle = middle or nn.Identity()
        self.last = nn.Dense(8, 3)
        self.offset = Parameter(ops.zeros(3))
        self.temperature = 1.0
        self.is_evaluating = False

    def construct(self, x):
        return self.last(ops.tanh(self.middle(self.first(x)))) / self.temperature + self.offset


class Convolving(nn.Cell):
    def __init__(self):
        super().__init__()
        self.convolution = nn.Conv2d(2, 2, 2)

    def construct(self, x):
        return self.convolution(x.reshape(-1, 2, 2, 2)).reshape(-1, 8)


class Inserting(nn.Cell):
    """Changes the gradient that passes through it."""

    def __init__(self, change):
        super().__init__()
        self.insert = ops.InsertGradientOf(change)

    def construct(self, x):
        return self.insert(x)


class ClippingBranch(Inserting):
    """Only one of two paths clips, and the forward pass is random."""

    def construct(self, x):
        return x + self.insert(ops.dropout(x, 0.25))


def clip(gradient):
    return ops.clamp(gradient, -0.01, 0.01)


def rectify(gradient):
    return ops.relu(gradient)


def halve(gradient):
    return gradient * 0.5


class Centering(nn.Cell):
    """Keeps a running mean that is no batch normalization."""

    def __init__(self):
        super().__init__()
        self.center = Parameter(ops.zeros(8), requires_grad=False)

    def construct(self, x):
        ops.assign(self.center, 0.5 * self.center + 0.5 * ops.stop_gradient(x.mean(0)))
        return x - self.center


class Communicating(nn.Cell):
    def __init__(self):
        super().__init__()
        self.all_reduce = ops.AllReduce()

    def construct(self, x):
        return self.all_reduce(x)


class Dropping(nn.Cell):
    def __init__(self):
        super().__init__()
        self.dropout = ops.Dropout(0.5)

    def construct(self, x):
        return self.dropout(x)[0]


class Noisy(nn.Cell):
    """Creates a cell with a random operator in each call."""

    def construct(self, x):
        return Dropping()(x)


class TwoLosses(nn.Cell):
    def __init__(self, network, loss):
        super().__init__(auto_prefix=False)
        self.network = network
        self.loss = loss

    def construct(self, x, y):
        logits = self.network(x)
        return self.loss(logits, y), 0.1 * ops.square(logits).mean(1)


class Step(nn.TrainOneStepCell):
    def __init__(self, network, loss, optimizer):
        super().__init__(nn.WithLossCell(network, loss), optimizer, sens=64.0)
        self.network.offset = network.offset  # a weight whose name is also an attribute of the cell's network
        self.map = ops.HyperMap()

    def differentiate(self, x, y):
        loss = self.network(x, y)
        gradients = self.grad(self.network, self.weights)(x, y, ops.fill(loss.dtype, loss.shape, self.sens))
        return loss, self.map(ops.partial(ops.mul, 1 / self.sens), gradients)


def average(shadow, weight):
    return ops.assign(shadow, 0.75 * shadow + 0.25 * weight)


class Clipping(Step):
    """Clips the reduced gradients, and keeps an average of the weights."""

    def __init__(self, network, loss, optimizer):
        super().__init__(network, loss, optimizer)
        self.shadows = self.weights.clone("ema", init="same")

    def construct(self, x, y):
        loss, gradients = self.differentiate(x, y)
        self.optimizer(ops.clip_by_global_norm(self.grad_reducer(gradients), 0.3))
        self.map(average, self.shadows, self.weights)
        return loss / 2, Tensor(7.0)


class ClippingFirst(Step):
    def construct(self, x, y):
        loss, gradients = self.differentiate(x, y)
        self.optimizer(self.grad_reducer(ops.clip_by_global_norm(gradients, 0.3)))
        return loss


class Scaling(nn.Cell):
    """Has a dynamic loss scale that overflows in the first steps."""

    def __init__(self, network, loss, optimizer):
        super().__init__(auto_prefix=False)
        self.network = nn.WithLossCell(network.to_float(ms.float16), loss)
        self.optimizer = optimizer
        self.loss_scale = Parameter(Tensor(2.0**22, ms.float32), "loss_scale")
        self.grad = ops.GradOperation(get_by_list=True, sens_param=True)
        self.map = ops.HyperMap()

    def construct(self, x, y):
        loss = self.network(x, y)
        gradients = self.grad(self.network, self.optimizer.parameters)(x, y, self.loss_scale.astype(loss.dtype))
        gradients = self.map(ops.partial(ops.mul, 1 / self.loss_scale), gradients)
        is_finite = ops.isfinite(ops.addn(self.map(ops.sum, gradients)))
        if is_finite:
            self.optimizer(gradients)
        else:
            ops.assign(self.loss_scale, self.loss_scale / 16)
        return loss, ~is_finite, self.loss_scale


class Auxiliary(nn.Cell):
    """Differentiates only the first output, with a function that its constructor creates."""

    def __init__(self, network, loss, optimizer):
        super().__init__(auto_prefix=False)
        self.network = TwoLosses(network, loss)
        self.optimizer = optimizer
        self.differentiate = ms.value_and_grad(self.network, None, optimizer.parameters, has_aux=True)

    def construct(self, x, y):
        (loss, _), gradients = self.differentiate(x, y)
        self.optimizer(gradients)
        return loss


class Inline(Step):
    """Creates its gradient function in each call."""

    def construct(self, x, y):
        loss, gradients = ops.value_and_grad(self.network, None, self.weights)(x, y)
        return ops.depend(loss, self.optimizer(self.grad_reducer(gradients)))


class Sharpness(Step):
    """Takes the gradient at perturbed weights."""

    def construct(self, x, y):
        loss, first = self.differentiate(x, y)
        shifts = self.map(ops.partial(ops.mul, 0.05), self.map(ops.sign, first))
        self.map(ops.assign_add, self.weights, shifts)
        gradients = self.differentiate(x, y)[1]
        self.map(ops.assign_sub, self.weights, shifts)
        self.optimizer(gradients)
        return loss


class Smoothing(Step):
    def construct(self, x, y):
        loss, gradients = self.differentiate(x, ops.minimum(y, 1))
        self.optimizer(gradients)
        return loss


class Normalizing(Step):
    def construct(self, x, y):
        loss, gradients = self.differentiate(x, y)
        self.optimizer(self.map(ops.partial(ops.mul, 1 / loss), gradients))
        return loss


class Late(Step):
    """Trains as `Step` does for 10 steps, and from then on as `step_late` does."""

    def __init__(self, network, loss, optimizer):
        super().__init__(network, loss, optimizer)
        self.steps = Parameter(Tensor(0, ms.int32), "steps", requires_grad=False)
        self.calls = 0

    def construct(self, x, y):
        ops.assign_add(self.steps, Tensor(1, ms.int32))
        if self.steps > 10:
            loss, gradients = self.step_late(x, y)
        else:
            loss, gradients = self.differentiate(x, y)
            gradients = self.grad_reducer(gradients)
        self.optimizer(gradients)
        return loss


class LateFeatures(Late):
    def step_late(self, x, y):
        return self.differentiate(x * 2, y)


class LateLabels(Late):
    def step_late(self, x, y):
        return self.differentiate(x, ops.minimum(y, 1))


class LateWeights(Late):
    def step_late(self, x, y):
        ops.assign(self.weights[0], self.weights[0] + 0.1)
        return self.differentiate(x, y)


class LateTwice(Late):
    def step_late(self, x, y):
        first = self.differentiate(x, y)
        second = self.differentiate(x, y)
        return first[0], self.map(ops.add, first[1], second[1])


class LateBatch(Late):
    def step_late(self, x, y):
        loss, gradients = self.differentiate(x, y)
        return loss, self.map(ops.partial(ops.mul, y[0] + 2.0 * y[1] + 4.0 * y[2] + 8.0 * y[3]), gradients)


class LateClipping(Late):
    def step_late(self, x, y):
        loss, gradients = self.differentiate(x, y)
        return loss, self.grad_reducer(ops.clip_by_global_norm(gradients, 0.3))


class LateLoss(Late):
    def step_late(self, x, y):
        loss, gradients = self.differentiate(x, y)
        return loss, self.map(ops.partial(ops.mul, loss), self.grad_reducer(gradients))


class LateCounter(Late):
    def step_late(self, x, y):
        self.calls += 1
        return self.differentiate(x, y)


class Spoiled(nn.WithLossCell):
    """Has a loss and gradients of NaN for some batches."""

    def construct(self, x, y):
        return self._loss_fn(self._backbone(x), y) * ops.sqrt(ops.sign(1.5 - x[0, 0]))


class Skipping(nn.Cell):
    """Differentiates a function of the loss with a penalty, and skips the steps whose loss is high or NaN."""

    def __init__(self, network, loss, optimizer):
        super().__init__(auto_prefix=False)
        self.network = Spoiled(network, loss)
        self.optimizer = optimizer
        self.weights = optimizer.parameters
        self.differentiate = ms.value_and_grad(self.forward, None, self.weights)

    def forward(self, x, y):
        return ops.exp(self.network(x, y) / 2) + 0.1 * ops.square(self.weights[-1]).sum()

    def construct(self, x, y):
        loss, gradients = self.differentiate(x, y)
        if loss < 1.95:
            self.optimizer(gradients)
        return loss


class Guarding(Step):
    """Has a threshold for the loss that no worker reaches."""

    limit = 50.0

    def construct(self, x, y):
        loss, gradients = self.differentiate(x, y)
        gradients = self.grad_reducer(gradients)
        if loss < self.limit:
            self.optimizer(gradients)
        return loss


class Disagreeing(Guarding):
    limit = 1.15


class Hooked(Step):
    """Has a gradient hook that is neither linear nor idempotent."""

    def __init__(self, network, loss, optimizer):
        super().__init__(network, loss, optimizer)
        network.last.weight.register_hook(squash)

    def construct(self, x, y):
        loss, gradients = self.differentiate(x, y)
        self.optimizer(self.grad_reducer(gradients))
        return loss


class Averaging(nn.Cell):
    """Takes the mean of its network's loss for each sample."""

    def __init__(self, network, loss, optimizer):
        super().__init__(auto_prefix=False)
        self.network = nn.WithLossCell(network, nn.SoftmaxCrossEntropyWithLogits(sparse=True))
        self.optimizer = optimizer
        self.differentiate = ms.value_and_grad(self.forward, None, optimizer.parameters)

    def forward(self, x, y):
        return self.network(x, y).mean()

    def construct(self, x, y):
        loss, gradients = self.differentiate(x, y)
        self.optimizer(gradients)
        return loss


class Maximizing(Averaging):
    def forward(self, x, y):
        return -self.network(x, y).mean()


class Branching(Clipping):
    """Has a branch after its optimizer, and a forward pass that the compiler merges with the gradient's."""

    def construct(self, x, y):
        loss = self.network(x, y)
        self.optimizer(self.grad_reducer(self.grad_no_sens(self.network, self.weights)(x, y)))
        if self.optimizer.global_step >= 13:
            self.map(average, self.shadows, self.weights)
        return loss


class Predicting(nn.Cell):
    def __init__(self, network, loss):
        super().__init__(auto_prefix=False)
        self.network = network
        self.loss = loss

    def construct(self, x, y):
        logits = self.network(x)
        return self.loss(logits, y.reshape(-1)), logits


class Reporting(nn.Cell):
    """Reshapes and casts its labels. It also returns them, its accuracy, and the loss after the update."""

    def __init__(self, network, loss, optimizer):
        super().__init__(auto_prefix=False)
        self.network = Predicting(network, loss)
        self.optimizer = optimizer
        self.differentiate = ms.value_and_grad(self.network, None, optimizer.parameters, has_aux=True)

    def construct(self, x, y):
        column = y.reshape(-1, 1).astype(ms.int64)
        (loss, logits), gradients = self.differentiate(x, column)
        self.optimizer(gradients)
        return loss, y, (logits.argmax(1) == y).astype(ms.float32).mean(), self.network(x, y.reshape(-1, 1))[0]


class Regressing(nn.WithLossCell):
    def construct(self, x, y):
        return ops.square(self._backbone(x)[:, :1] - y).mean()


class Broadcasting(Inline):
    """Its loss is another one if the labels are not reshaped."""

    def __init__(self, network, loss, optimizer):
        nn.TrainOneStepCell.__init__(self, Regressing(network, loss), optimizer)

    def construct(self, x, y):
        loss, gradients = ops.value_and_grad(self.network, None, self.weights)(x, y.reshape(-1, 1))
        self.optimizer(gradients)
        return loss


class Retrying(Step):
    """Shrinks a weight unless the update has lowered the loss."""

    def construct(self, x, y):
        loss, gradients = self.differentiate(x, y)
        self.optimizer(self.grad_reducer(gradients))
        ops.assign(self.weights[0], self.weights[0] * (0.5 + 0.5 * (self.network(x, y) < loss).astype(ms.float32)))
        return loss


class GuardingLater(Guarding):
    def construct(self, x, y):
        loss, gradients = self.differentiate(x, y)
        gradients = self.grad_reducer(gradients)
        if ops.logical_or(self.optimizer.global_step < 12, loss < self.limit):
            self.optimizer(gradients)
        return loss


def squash(gradient):
    return 4 * ops.tanh(gradient / 8)


NETWORKS = {
    "plain": Net,
    "sequential": lambda: nn.SequentialCell(nn.Dense(6, 8), nn.ReLU(), nn.Dense(8, 3)),
    "batch_norm": lambda: Net(nn.BatchNorm1d(8)),
    "convolving": lambda: Net(Convolving()),
    "clipping": lambda: Net(Inserting(clip)),
    "clipping_branch": lambda: Net(ClippingBranch(clip)),
    "rectifying": lambda: Net(Inserting(rectify)),
    "halving": lambda: Net(Inserting(halve)),
    "dropout": lambda: Net(nn.Dropout(p=0.25)),
    "centering": lambda: Net(Centering()),
    "communicating": lambda: Net(Communicating()),
    "noisy": lambda: Net(Noisy()),
}
CELLS = {
    cell.__name__: cell
    for cell in (Clipping, ClippingFirst, Scaling, Auxiliary, Inline, Sharpness, Smoothing, Normalizing)
}
CELLS |= {
    cell.__name__: cell
    for cell in (Skipping, Averaging, Branching, Guarding, Disagreeing, Hooked, *Late.__subclasses__())
}
CELLS |= {cell.__name__: cell for cell in (Reporting, Broadcasting, Retrying, GuardingLater, Maximizing)}
CELLS["TwoLosses"] = lambda network, loss, optimizer: nn.TrainOneStepCell(TwoLosses(network, loss), optimizer, None)
