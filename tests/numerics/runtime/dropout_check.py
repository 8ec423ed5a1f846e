"""Helper process that writes dropout masks for several keys to the file given as its first argument."""

import sys

import mindspore as ms
import numpy as np
from mindspore import Tensor, nn

from workers.compute.rng.dropout import HashDropout


class Twice(nn.Cell):  # type: ignore[misc]
    """One cell called at two places, as transformers do."""

    def __init__(self) -> None:
        super().__init__()
        self.drop = HashDropout(0.25, 0)

    def construct(self, x: Tensor) -> tuple[Tensor, Tensor]:
        """Return both masks."""
        return self.drop(x), self.drop(x)


def main() -> None:
    """Generate masks in a compiled graph, with the key written in place after compilation."""
    ms.set_context(mode=ms.GRAPH_MODE)
    cell = HashDropout(0.25, 0).set_train()
    ones = Tensor(np.ones((100, 1000), np.float32))
    cell(ones)
    masks = []
    for key in (0, 1, -5, 2**31 - 1):
        cell.key.asnumpy()[...] = key
        masks.append(cell(ones).asnumpy() > 0)
    twice = Twice().set_train()
    pairs = []
    for _ in range(2):  # the same key, so the same two masks
        twice.drop.key.asnumpy()[...] = 7
        pairs.append([mask.asnumpy() > 0 for mask in twice(ones)])
    cell.set_train(False)
    np.savez(
        sys.argv[1],
        masks=np.array(masks),
        pairs=np.array(pairs),
        scale=np.float32(cell.scale),
        outside=cell(ones).asnumpy(),
    )


if __name__ == "__main__":
    main()
