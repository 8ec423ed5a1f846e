"""A correct image classifier. `params.data` names a function of loaders.py, and `params.optimizer` an optimizer."""

import loaders
import mindspore as ms
from mindspore import nn, ops


class Classifier(nn.Cell):
    def __init__(self):
        super().__init__()
        # The gradient of a bias before batch normalization is rounding noise, which Adam amplifies.
        self.features = nn.SequentialCell(nn.Conv2d(3, 4, 3, has_bias=True), nn.BatchNorm2d(4), nn.ReLU(), nn.Flatten())
        self.head = nn.SequentialCell(nn.Dropout(p=0.2), nn.Dense(64, 8), nn.Tanh(), nn.Dense(8, 3))

    def construct(self, image):
        return self.head(self.features(image))


class Heavy(nn.Optimizer):
    def __init__(self, weights):
        super().__init__(0.05, weights)
        self.velocities = self.parameters.clone("velocity", "zeros")

    def construct(self, gradients):
        for weight, velocity, gradient in zip(self.parameters, self.velocities, gradients):
            velocity *= 0.9
            velocity += gradient
            weight -= self.get_lr() * velocity
        return True


def sum_metrics(logits, labels):
    return (logits.argmax(1) == labels).astype(ms.float32).sum(), ops.cross_entropy(logits, labels, reduction="sum")


def weigh_loss(logits, labels):
    weights = 1 + labels.astype(ms.float32)
    return (ops.cross_entropy(logits, labels, reduction="none") * weights).sum(), weights.sum()


def clip_values(gradients):
    return ops.clip_by_value(gradients, -0.05, 0.05)


def create_adamw(ctx, weights):
    groups = [{"params": [x for x in weights if x.ndim == 1], "weight_decay": 0.0}, {"params": [x for x in weights if x.ndim > 1]}]
    return ctx.AdamW(groups, ctx.lr_schedule(0.01, warmup=2), weight_decay=0.1)


def build(ctx):
    fields = {
        "adamw": {"optimizer": lambda weights: create_adamw(ctx, weights), "clip_norm": 0.5, "loss": weigh_loss},
        "adam": {"optimizer": lambda weights: nn.Adam(weights, nn.WarmUpLR(0.01, 3), weight_decay=1e-4)},
        "momentum": {"optimizer": lambda weights: nn.Momentum(weights, 0.1, 0.9, loss_scale=8.0), "on_gradients": clip_values},
        "rmsprop": {"optimizer": lambda weights: nn.RMSProp(weights, 0.01)},
        "in_place": {"optimizer": Heavy},
    }[ctx.params["optimizer"]]
    fields = {"loss": nn.CrossEntropyLoss()} | fields | getattr(loaders, ctx.params["data"])()
    if "evaluate" in fields:
        metrics = () if fields["loss"] is weigh_loss else (("accuracy", "loss"), sum_metrics)
        fields["evaluate"] = ctx.Evaluation(fields["evaluate"], *metrics)
    return ctx.Program(network=Classifier(), **fields)
