"""Reference for exports: loads them strictly into the unmodified network and evaluates it in plain MindSpore.

Reads one JSON request per line, [kind, folder], and answers with one line, so that MindSpore is imported once.
"""

import json
import sys
from pathlib import Path

import mindspore as ms
from mindspore import nn

from tests.programs.exported import program


class Sum(nn.Cell):
    """The plain equivalent of ctx.Sum, as docs/guides/export.md gives it."""

    def __init__(self, parts):
        super().__init__()
        for number, part in enumerate(parts):
            setattr(self, str(number), part)

    def construct(self, x):
        return sum([part(x) for part in self.cells()])


def load_strictly(cell, path):
    weights = ms.load_checkpoint(str(path), format=path.suffix[1:])
    missing, unexpected = ms.load_param_into_net(cell, weights, strict_load=True)
    assert (missing, unexpected) == ([], []), f"missing {missing}, unexpected {unexpected}"
    return cell


def evaluate(kind, folder, suffix):
    if (folder / "loss.safetensors").exists():
        assert load_strictly(program.Loss(), folder / f"loss.{suffix}").shift.asnumpy().any()
    network = load_strictly(program.make_network(kind, Sum), folder / f"weights.{suffix}").set_train(False)
    logits = network(ms.Tensor(program.get_inputs(kind))).asnumpy()
    return float(((logits - program.LABELS[:, None]) ** 2).sum(1).mean())


if __name__ == "__main__":
    ms.runtime.launch_blocking()  # or the dispatch threads spin
    for line in sys.stdin:
        kind, folder = json.loads(line)
        try:
            answer = [evaluate(kind, Path(folder), suffix) for suffix in ("safetensors", "ckpt")]
        except (AssertionError, RuntimeError) as error:
            answer = repr(error)
        print(json.dumps(answer), flush=True)  # noqa: T201
