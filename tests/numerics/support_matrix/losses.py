"""Compatibility cases for mindspore.nn losses, with their outputs and labels."""

# ruff: noqa: D102 - the class docstrings describe `construct`

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import Tensor, nn, ops

from tests.numerics.support_matrix.columns import Codes, Column, Positive, Signs


@dataclass(frozen=True, slots=True)
class Loss:
    """A loss factory and its columns: the network outputs, then the labels.

    `inside` marks losses that take further inputs and must therefore be part of the network.
    """

    make: Callable[[], Any]
    columns: tuple[Column, ...]
    inside: bool = False


ROW = (5,)
CLASSES = Codes((), 5)
WEIGHTS = np.array([1.0, 2.0, 0.5, 1.0, 3.0], np.float32)


class CTCAdapter(nn.Cell):
    """Adapter that gives CTCLoss time-major inputs and sequence lengths."""

    def __init__(self) -> None:
        super().__init__()
        self.loss = nn.CTCLoss()

    def construct(self, x: Tensor, labels: Tensor) -> Tensor:
        times = ops.full((x.shape[0],), 5, dtype=ms.int32)
        texts = ops.full((x.shape[0],), 2, dtype=ms.int32)
        return self.loss(ops.log_softmax(x, -1).swapaxes(0, 1), labels + 1, times, texts)


def _pairs(*names: str) -> dict[str, Loss]:
    return {name: Loss(getattr(nn, name), (ROW, ROW)) for name in names}


LOSSES: dict[str, Loss] = _pairs(
    "HuberLoss", "L1Loss", "L1LossExt", "MAELoss", "MSELoss", "RMSELoss", "SmoothL1Loss", "PoissonNLLLoss"
) | {
    "SmoothL1Loss, reduction='mean'": Loss(lambda: nn.SmoothL1Loss(reduction="mean"), (ROW, ROW)),
    "L1Loss, reduction='sum'": Loss(lambda: nn.L1Loss(reduction="sum"), (ROW, ROW)),
    "BCELoss": Loss(nn.BCELoss, (Positive(ROW), Positive(ROW))),
    "BCEWithLogitsLoss": Loss(nn.BCEWithLogitsLoss, (ROW, Positive(ROW))),
    "CrossEntropyLoss": Loss(nn.CrossEntropyLoss, (ROW, CLASSES)),
    "CrossEntropyLoss, weight": Loss(lambda: nn.CrossEntropyLoss(weight=Tensor(WEIGHTS)), (ROW, CLASSES)),
    "CrossEntropyLoss, ignore_index": Loss(lambda: nn.CrossEntropyLoss(ignore_index=0), (ROW, CLASSES)),
    "CrossEntropyLoss, label_smoothing": Loss(lambda: nn.CrossEntropyLoss(label_smoothing=0.1), (ROW, CLASSES)),
    "CrossEntropyLoss, reduction='sum'": Loss(lambda: nn.CrossEntropyLoss(reduction="sum"), (ROW, CLASSES)),
    "CrossEntropyLoss, reduction='none'": Loss(lambda: nn.CrossEntropyLoss(reduction="none"), (ROW, CLASSES)),
    "DiceLoss": Loss(nn.DiceLoss, (Positive(ROW), Positive(ROW))),
    "FocalLoss": Loss(nn.FocalLoss, (ROW, Codes((1,), 5))),
    "HingeEmbeddingLoss": Loss(nn.HingeEmbeddingLoss, (ROW, Signs(ROW))),
    "KLDivLoss": Loss(nn.KLDivLoss, (ROW, Positive(ROW))),
    "MultiClassDiceLoss": Loss(nn.MultiClassDiceLoss, (ROW, Positive(ROW))),
    "MultiLabelSoftMarginLoss": Loss(nn.MultiLabelSoftMarginLoss, (ROW, Positive(ROW))),
    "MultiMarginLoss": Loss(nn.MultiMarginLoss, (ROW, Codes((), 5, np.int64))),
    "MultilabelMarginLoss": Loss(nn.MultilabelMarginLoss, (ROW, Codes(ROW, 5))),
    "NLLLoss": Loss(nn.NLLLoss, (ROW, CLASSES)),
    "SoftMarginLoss": Loss(nn.SoftMarginLoss, (ROW, Signs(ROW))),
    "SoftmaxCrossEntropyWithLogits": Loss(lambda: nn.SoftmaxCrossEntropyWithLogits(sparse=True), (ROW, CLASSES)),
    "SoftmaxCrossEntropyWithLogits, reduction='mean'": Loss(
        lambda: nn.SoftmaxCrossEntropyWithLogits(sparse=True, reduction="mean"), (ROW, CLASSES)
    ),
    "CTCLoss": Loss(CTCAdapter, ((5, 6), Codes((2,), 4)), inside=True),
    "CosineEmbeddingLoss": Loss(nn.CosineEmbeddingLoss, (ROW, ROW, Signs(())), inside=True),
    "GaussianNLLLoss": Loss(nn.GaussianNLLLoss, (ROW, ROW, Positive(ROW)), inside=True),
    "MarginRankingLoss": Loss(nn.MarginRankingLoss, (ROW, ROW, Signs(ROW)), inside=True),
    "TripletMarginLoss": Loss(nn.TripletMarginLoss, (ROW, ROW, ROW), inside=True),
    "TripletMarginWithDistanceLoss": Loss(nn.TripletMarginWithDistanceLoss, (ROW, ROW, ROW), inside=True),
}
