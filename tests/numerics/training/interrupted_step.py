"""Prints the metrics of a step that is redone after an interruption in its micro-batch. It writes to its folder."""

import json
import sys
from pathlib import Path

from workers.common.local_spec import checked, work_of
from workers.common.wire.activity import ActivityPage
from workers.rank.preparation import prepare

PROGRAM = """
import numpy as np
from mindspore import nn


class Loss(nn.MSELoss):
    def construct(self, outputs, labels):
        self.ctx.metric("calls", 1)
        return super().construct(outputs, labels)


def build(ctx):
    loss = ctx.eager(Loss())
    loss.ctx = ctx
    samples = [(np.ones(1, "float32"), np.ones(1, "float32"))] * 4
    return ctx.Program(network=nn.Dense(1, 1), loss=loss, dataset=samples, optimizer=lambda items: nn.SGD(items, 0.1))
"""


def lose_peer(*_):
    raise ConnectionError


def main():
    folder = Path.cwd()
    (folder / "program.py").write_text(PROGRAM)
    spec = {"program": "program:build", "steps": 4, "shards": 1, "shard_batch": 1, "execution": "eager"}
    prepared = prepare(work_of(checked(spec, 1), folder, 0, ""))
    page = ActivityPage(folder / "page")
    prepared.probe(page)
    try:  # as in an all-reduce that overlaps the backward pass
        prepared.step.compute(0, (0, 1), page, lambda: None, lambda sums: setattr(sums, "on_ready", lose_peer))
    except ConnectionError:
        [record] = prepared.step.compute(0, (0, 1), page, lambda: None).records
        sys.stdout.write(json.dumps(record.metrics))


if __name__ == "__main__":
    main()
