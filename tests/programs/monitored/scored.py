"""A classifier with metrics that are computed on the host. `params.form` selects what its network returns."""

import zlib
from pathlib import Path

import numpy as np
from mindspore import Tensor, nn, ops, train

from workers.common.wire.activity import read_page

random = np.random.default_rng(8)
WEIGHTS = [random.normal(0, 0.4, shape).astype(np.float32) for shape in [(7, 5), (7, 7), (7, 7), (3, 7)]]
INPUTS = random.normal(0, 1, (50, 5)).astype(np.float32)
LABELS = (INPUTS[:, :3] + random.normal(0, 0.8, (50, 3))).argmax(1).astype(np.int32)
LABELS[[33, 34, 35, 48, 49]] %= 2  # the warm-up batches lack the class of the AUC
TRAIN, HELD_OUT = (INPUTS[:33], LABELS[:33]), (INPUTS[33:], LABELS[33:])


class Named(nn.Cell):
    def construct(self, logits):
        return {"logits": logits, "others": [logits.argmax(1), None]}


class WithLoss(nn.Cell):
    def __init__(self, body):
        super().__init__(auto_prefix=False)
        self.body = body

    def construct(self, x, labels):
        logits = self.body(x)
        return ops.cross_entropy(logits, labels), logits


class Detector(WithLoss):
    def construct(self, x, labels):
        logits = self.body(x)
        if self.training:
            return ops.cross_entropy(logits, labels)
        return [logits.argmax(1), logits]


def named_loss(outputs, labels):
    return ops.cross_entropy(outputs["logits"], labels)


def count_correct(outputs, labels):
    return (outputs["others"][0] == labels).float().sum()


def compute_auc(logits, labels):
    false_rate, true_rate, _ = train.ROC(pos_label=1)(logits[:, 2], (labels == 2).astype(np.int32))
    return train.auc(false_rate, true_rate)


def describe(logits, labels):
    digest = zlib.crc32(logits.tobytes() + labels.tobytes())
    activity = read_page(Path("phase"))[0]  # it selects the timeout of hang detection
    return {"samples": len(labels), "activity": activity, "digest": digest, "draw": np.random.random()}


def make_body(make_sum):
    first, *parts, last = (nn.Dense(*item.shape[::-1], Tensor(item), has_bias=False) for item in WEIGHTS)
    return nn.SequentialCell(first, nn.Tanh(), make_sum(parts), last)


def make_metrics(form):
    key, indexes = {"dict": ("logits", [0, 2]), "fused": (1, [1, 2]), "detector": (1, [1, 2])}.get(form, (..., None))
    objects = {"f1": train.F1(), "precision": train.Precision(), "accuracy": train.Accuracy()}
    for metric in objects.values() if indexes else ():
        metric.set_indexes(indexes)
    if form in ("tensor", "fused"):
        objects["batch_loss"] = train.Loss()
    return objects | {
        "auc": lambda outputs, labels: compute_auc(outputs[key], labels),
        "seen": lambda outputs, labels: describe(outputs[key], labels),
    }


def build(ctx):
    from interruptions import install_faults

    install_faults(ctx.params.get("faults", []))
    form = ctx.params.get("form", "tensor")
    network = make_body(ctx.Sum)
    loss = nn.CrossEntropyLoss()
    options = {}
    if form == "dict":
        network.append(Named())
        loss = named_loss
        options = {"names": ("correct",), "sums": count_correct}
    elif form != "tensor":
        network = WithLoss(network) if form == "fused" else Detector(network)
        loss = None
        options = {} if form == "fused" else {"names": tuple(ctx.params.get("names", ()))}
    return ctx.Program(
        network=network,
        loss=loss,
        optimizer=lambda parameters: nn.Momentum(parameters, ctx.params.get("learning_rate", 0.1), 0.5),
        dataset=TRAIN,
        evaluate=ctx.Evaluation(HELD_OUT, metrics=make_metrics(form), **options),
        drop_remainder=ctx.params.get("drop_remainder", False),
    )
