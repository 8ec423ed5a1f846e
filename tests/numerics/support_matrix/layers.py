"""Compatibility cases for mindspore.nn layers: constructor arguments and input shapes."""

# ruff: noqa: D102 - the class docstrings describe `construct`

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import Tensor, nn

from tests.numerics.support_matrix.columns import Codes, Column, Positive
from tests.numerics.support_matrix.references import TABLE, ReferenceMultiFieldLookup, ReferencePad


@dataclass(frozen=True, slots=True)
class Layer:
    """A cell factory and its per-sample input shapes.

    `draws` marks cells that use the RNG. `plain` builds a reference for cells that plain MindSpore trains incorrectly.
    """

    make: Callable[[], Any]
    columns: tuple[Column, ...]
    draws: bool = False
    plain: Callable[[], Any] | None = None


ROW = (6,)
SEQUENCE = (5, 6)
LINE = (3, 12)
IMAGE = (3, 8, 8)
VOLUME = (3, 6, 6, 6)


class WithConstants(nn.Cell):
    """Calls a cell with additional constant arguments."""

    def __init__(self, cell: nn.Cell, *rest: Any) -> None:
        super().__init__()
        self.cell = cell
        self.rest = rest

    def construct(self, *given: Tensor) -> Any:
        return self.cell(*given, *self.rest)


class Unpooled(nn.Cell):
    """Max pooling followed by unpooling with the returned indices."""

    def __init__(self, pool: nn.Cell, unpool: nn.Cell) -> None:
        super().__init__()
        self.pool = pool
        self.unpool = unpool

    def construct(self, x: Tensor) -> Tensor:
        out, places = self.pool(x)
        return self.unpool(out, places)


class WithInitialState(nn.Cell):
    """Calls an LSTM cell with an initial state derived from its input."""

    def __init__(self, cell: nn.Cell) -> None:
        super().__init__()
        self.cell = cell

    def construct(self, x: Tensor) -> Any:
        return self.cell(x, (x[:, :4], x[:, 2:]))


class Square(nn.Cell):
    """Converts input rows to well-conditioned matrices."""

    def __init__(self, cell: nn.Cell) -> None:
        super().__init__()
        self.cell = cell
        self.eye = Tensor(3 * np.eye(6, dtype=np.float32))

    def construct(self, x: Tensor) -> Tensor:
        return self.cell(x.expand_dims(-1) * x.expand_dims(-2) + self.eye)


class RepeatedInput(nn.Cell):
    """Passes the same tensor to every input of a cell."""

    def __init__(self, cell: nn.Cell, times: int) -> None:
        super().__init__()
        self.cell = cell
        self.times = times

    def construct(self, x: Tensor) -> Any:
        return self.cell(x, x, x) if self.times == 3 else self.cell(x, x)


def _plain(*names: str, columns: tuple[Column, ...] = (ROW,)) -> dict[str, Layer]:
    return {name: Layer(getattr(nn, name), columns) for name in names}


ACTIVATIONS = _plain(
    "CELU",
    "ELU",
    "FastGelu",
    "GELU",
    "GLU",
    "HShrink",
    "HSigmoid",
    "HSwish",
    "Hardtanh",
    "LeakyReLU",
    "LogSigmoid",
    "LogSoftmax",
    "LogSoftmaxExt",
    "Mish",
    "PReLUExt",
    "ReLU",
    "ReLU6",
    "SeLU",
    "SiLU",
    "Sigmoid",
    "SoftShrink",
    "Softmax",
    "Softmin",
    "Softsign",
    "Tanh",
    "Tanhshrink",
) | {
    "LRN": Layer(nn.LRN, (IMAGE,)),
    "PReLU": Layer(nn.PReLU, (IMAGE,)),
    "RReLU": Layer(nn.RReLU, (ROW,), draws=True),
    "Softmax2d": Layer(nn.Softmax2d, (IMAGE,)),
    "Threshold": Layer(lambda: nn.Threshold(0.1, 0.0), (ROW,)),
}

POOLS = {
    "AdaptiveAvgPool1d": Layer(lambda: nn.AdaptiveAvgPool1d(4), (LINE,)),
    "AdaptiveAvgPool2d": Layer(lambda: nn.AdaptiveAvgPool2d(4), (IMAGE,)),
    "AdaptiveAvgPool3d": Layer(lambda: nn.AdaptiveAvgPool3d(3), (VOLUME,)),
    "AdaptiveMaxPool1d": Layer(lambda: nn.AdaptiveMaxPool1d(4), (LINE,)),
    "AdaptiveMaxPool2d": Layer(lambda: nn.AdaptiveMaxPool2d(4), (IMAGE,)),
    "AdaptiveMaxPool3d": Layer(lambda: nn.AdaptiveMaxPool3d(3), (VOLUME,)),
    "AvgPool1d": Layer(lambda: nn.AvgPool1d(2, 2), (LINE,)),
    "AvgPool1dExt": Layer(lambda: nn.AvgPool1dExt(2), (LINE,)),
    "AvgPool2d": Layer(lambda: nn.AvgPool2d(2, 2), (IMAGE,)),
    "AvgPool2dExt": Layer(lambda: nn.AvgPool2dExt(2), (IMAGE,)),
    "AvgPool3d": Layer(lambda: nn.AvgPool3d(2, 2), (VOLUME,)),
    "AvgPool3dExt": Layer(lambda: nn.AvgPool3dExt(2), (VOLUME,)),
    "FractionalMaxPool2d": Layer(lambda: nn.FractionalMaxPool2d(2, output_size=(4, 4)), (IMAGE,), draws=True),
    "FractionalMaxPool3d": Layer(lambda: nn.FractionalMaxPool3d(2, output_size=(3, 3, 3)), (VOLUME,), draws=True),
    "LPPool1d": Layer(lambda: nn.LPPool1d(2, 2), (LINE,)),
    "LPPool2d": Layer(lambda: nn.LPPool2d(2, 2), (IMAGE,)),
    "MaxPool1d": Layer(lambda: nn.MaxPool1d(2, 2), (LINE,)),
    "MaxPool2d": Layer(lambda: nn.MaxPool2d(2, 2), (IMAGE,)),
    "MaxPool2dExt": Layer(lambda: nn.MaxPool2dExt(2), (IMAGE,)),
    "MaxPool3d": Layer(lambda: nn.MaxPool3d(2, 2), (VOLUME,)),
    "MaxUnpool1d": Layer(
        lambda: Unpooled(nn.MaxPool1d(2, 2, pad_mode="pad", return_indices=True), nn.MaxUnpool1d(2, 2)), (LINE,)
    ),
    "MaxUnpool2d": Layer(
        lambda: Unpooled(nn.MaxPool2d(2, 2, pad_mode="pad", return_indices=True), nn.MaxUnpool2d(2, 2)), (IMAGE,)
    ),
    "MaxUnpool3d": Layer(
        lambda: Unpooled(nn.MaxPool3d(2, 2, pad_mode="pad", return_indices=True), nn.MaxUnpool3d(2, 2)), (VOLUME,)
    ),
}

NORMS = {
    "BatchNorm1d": Layer(lambda: nn.BatchNorm1d(6), (ROW,)),
    "BatchNorm2d": Layer(lambda: nn.BatchNorm2d(3), (IMAGE,)),
    "BatchNorm3d": Layer(lambda: nn.BatchNorm3d(3), (VOLUME,)),
    "GroupNorm": Layer(lambda: nn.GroupNorm(3, 3), (IMAGE,)),
    "InstanceNorm1d": Layer(lambda: nn.InstanceNorm1d(3), (LINE,)),
    "InstanceNorm2d": Layer(lambda: nn.InstanceNorm2d(3), (IMAGE,)),
    "InstanceNorm3d": Layer(lambda: nn.InstanceNorm3d(3), (VOLUME,)),
    "LayerNorm": Layer(lambda: nn.LayerNorm((6,)), (ROW,)),
    "LayerNormExt": Layer(lambda: nn.LayerNormExt((6,)), (ROW,)),
    "SyncBatchNorm": Layer(lambda: nn.SyncBatchNorm(3), (IMAGE,)),
}


PADS = {
    f"{kind}Pad{number}d": Layer(make, (columns,), plain=partial(ReferencePad, number) if kind == "Constant" else None)
    for number, columns in ((1, LINE), (2, IMAGE), (3, VOLUME))
    for kind, make in (
        ("Constant", lambda number=number: getattr(nn, f"ConstantPad{number}d")(1, 0.5)),
        ("Reflection", lambda number=number: getattr(nn, f"ReflectionPad{number}d")(1)),
        ("Replication", lambda number=number: getattr(nn, f"ReplicationPad{number}d")(1)),
    )
} | {"ZeroPad2d": Layer(lambda: nn.ZeroPad2d(1), (IMAGE,), plain=lambda: ReferencePad(2))}

CONVOLUTIONS = {
    "Conv1d": Layer(lambda: nn.Conv1d(3, 4, 3), (LINE,)),
    "Conv1dTranspose": Layer(lambda: nn.Conv1dTranspose(3, 4, 3), (LINE,)),
    "Conv2d": Layer(lambda: nn.Conv2d(3, 4, 3), (IMAGE,)),
    "Conv2dTranspose": Layer(lambda: nn.Conv2dTranspose(3, 4, 3), (IMAGE,)),
    "Conv3d": Layer(lambda: nn.Conv3d(3, 4, 3), (VOLUME,)),
    "Conv3dTranspose": Layer(lambda: nn.Conv3dTranspose(3, 4, 3), (VOLUME,)),
    "Conv2dBnAct": Layer(lambda: nn.Conv2dBnAct(3, 4, 3, has_bn=True, activation="relu"), (IMAGE,)),
    "DenseBnAct": Layer(lambda: nn.DenseBnAct(6, 4, has_bn=True, activation="relu"), (ROW,)),
}

BASIC = {
    "BiDense": Layer(lambda: nn.BiDense(6, 6, 4), (ROW, ROW)),
    "ClipByNorm": Layer(lambda: WithConstants(nn.ClipByNorm(), Tensor([1.0], ms.float32)), (ROW,)),
    "Dense": Layer(lambda: nn.Dense(6, 4), (ROW,)),
    "Linear": Layer(lambda: nn.Linear(6, 4), (ROW,)),
    "Dropout": Layer(lambda: nn.Dropout(p=0.3), (ROW,), draws=True),
    "Dropout1d": Layer(lambda: nn.Dropout1d(p=0.3), (LINE,), draws=True),
    "Dropout2d": Layer(lambda: nn.Dropout2d(p=0.3), (IMAGE,), draws=True),
    "Dropout2dExt": Layer(lambda: nn.Dropout2dExt(p=0.3), (IMAGE,), draws=True),
    "Dropout3d": Layer(lambda: nn.Dropout3d(p=0.3), (VOLUME,), draws=True),
    "DropoutExt": Layer(lambda: nn.DropoutExt(p=0.3), (ROW,), draws=True),
    "Flatten": Layer(nn.Flatten, (IMAGE,)),
    "Identity": Layer(nn.Identity, (ROW,)),
    "L1Regularizer": Layer(lambda: nn.L1Regularizer(0.1), (ROW,)),
    "MatrixDiag": Layer(nn.MatrixDiag, (ROW,)),
    "MatrixDiagPart": Layer(nn.MatrixDiagPart, ((5, 5),)),
    "MatrixSetDiag": Layer(nn.MatrixSetDiag, ((5, 5), (5,))),
    "Norm": Layer(lambda: nn.Norm(axis=-1), (ROW,)),
    "OneHot": Layer(lambda: nn.SequentialCell(nn.OneHot(depth=5), nn.Dense(5, 2)), (Codes((3,), 5),)),
    "Pad": Layer(lambda: nn.Pad(((0, 0), (1, 2))), (ROW,)),
    "Roll": Layer(lambda: nn.Roll(2, 1), (ROW,)),
    "Tril": Layer(nn.Tril, ((5, 5),)),
    "Triu": Layer(nn.Triu, ((5, 5),)),
    "Unflatten": Layer(lambda: nn.Unflatten(1, (2, 3)), (ROW,)),
    "Unfold": Layer(lambda: nn.Unfold([1, 2, 2, 1], [1, 1, 1, 1], [1, 1, 1, 1]), (IMAGE,)),
    "Upsample": Layer(lambda: nn.Upsample(size=(16, 16), mode="nearest"), (IMAGE,)),
    "ChannelShuffle": Layer(lambda: nn.ChannelShuffle(3), (IMAGE,)),
    "CentralCrop": Layer(lambda: nn.CentralCrop(0.5), (IMAGE,)),
    "ImageGradients": Layer(nn.ImageGradients, (IMAGE,)),
    "MSSSIM": Layer(lambda: nn.MSSSIM(power_factors=(0.5, 0.5), filter_size=3), (Positive((1, 16, 16)),) * 2),
    "PSNR": Layer(nn.PSNR, (Positive((1, 8, 8)), Positive((1, 8, 8)))),
    "SSIM": Layer(lambda: nn.SSIM(filter_size=3), (Positive((1, 8, 8)), Positive((1, 8, 8)))),
    "PixelShuffle": Layer(lambda: nn.PixelShuffle(2), ((4, 4, 4),)),
    "PixelUnshuffle": Layer(lambda: nn.PixelUnshuffle(2), (IMAGE,)),
    "TimeDistributed": Layer(lambda: nn.TimeDistributed(nn.Dense(6, 4), time_axis=1, reshape_with_axis=0), (SEQUENCE,)),
}

MATHS = {
    "DiGamma": Layer(nn.DiGamma, (Positive(ROW),)),
    "IGamma": Layer(nn.IGamma, (Positive(ROW), Positive(ROW))),
    "LBeta": Layer(nn.LBeta, (Positive(ROW), Positive(ROW))),
    "LGamma": Layer(nn.LGamma, (Positive(ROW),)),
    "MatDet": Layer(lambda: Square(nn.MatDet()), (ROW,)),
    "MatInverse": Layer(lambda: Square(nn.MatInverse()), (ROW,)),
    "MatMul": Layer(nn.MatMul, ((5, 6), (6, 5))),
    "Moments": Layer(lambda: nn.Moments(axis=1), (ROW,)),
    "ReduceLogSumExp": Layer(lambda: nn.ReduceLogSumExp(axis=1), (ROW,)),
}

EMBEDDINGS = {
    "Embedding": Layer(lambda: nn.Embedding(20, 4), (Codes((5,), 20),)),
    "EmbeddingExt": Layer(lambda: nn.EmbeddingExt(20, 4), (Codes((5,), 20),)),
    # MindSpore's CPU optimizers apply sparse gradients incorrectly, so dense layers are the reference.
    "EmbeddingLookup": Layer(
        lambda: nn.EmbeddingLookup(20, 4, param_init=Tensor(TABLE)),
        (Codes((5,), 20),),
        plain=lambda: nn.Embedding(20, 4, embedding_table=Tensor(TABLE)),
    ),
    "MultiFieldEmbeddingLookup": Layer(
        lambda: nn.MultiFieldEmbeddingLookup(20, 4, 3, param_init=Tensor(TABLE)),
        (Codes((5,), 20), Positive((5,)), Codes((5,), 3)),
        plain=ReferenceMultiFieldLookup,
    ),
}

RECURRENT = {
    "GRU": Layer(lambda: nn.GRU(6, 4, batch_first=True), (SEQUENCE,)),
    "LSTM": Layer(lambda: nn.LSTM(6, 4, batch_first=True), (SEQUENCE,)),
    "RNN": Layer(lambda: nn.RNN(6, 4, batch_first=True), (SEQUENCE,)),
    "GRU with dropout": Layer(lambda: nn.GRU(6, 4, 2, batch_first=True, dropout=0.3), (SEQUENCE,), draws=True),
    "LSTM with dropout": Layer(lambda: nn.LSTM(6, 4, 2, batch_first=True, dropout=0.3), (SEQUENCE,), draws=True),
    "RNN with dropout": Layer(lambda: nn.RNN(6, 4, 2, batch_first=True, dropout=0.3), (SEQUENCE,), draws=True),
    "LSTMCell": Layer(lambda: WithInitialState(nn.LSTMCell(6, 4)), (ROW,)),
    "GRUCell": Layer(lambda: nn.GRUCell(6, 4), (ROW, (4,))),
    "RNNCell": Layer(lambda: nn.RNNCell(6, 4), (ROW, (4,))),
}

ATTENTION = {
    "MultiheadAttention": Layer(lambda: RepeatedInput(nn.MultiheadAttention(6, 2, batch_first=True), 3), (SEQUENCE,)),
    "MultiheadAttention with dropout": Layer(
        lambda: RepeatedInput(nn.MultiheadAttention(6, 2, dropout=0.3, batch_first=True), 3), (SEQUENCE,), draws=True
    ),
    "TransformerEncoderLayer": Layer(
        lambda: nn.TransformerEncoderLayer(6, 2, 8, batch_first=True), (SEQUENCE,), draws=True
    ),
    "TransformerEncoderLayer without dropout": Layer(
        lambda: nn.TransformerEncoderLayer(6, 2, 8, dropout=0.0, batch_first=True), (SEQUENCE,)
    ),
    "TransformerDecoderLayer": Layer(
        lambda: RepeatedInput(nn.TransformerDecoderLayer(6, 2, 8, batch_first=True), 2), (SEQUENCE,), draws=True
    ),
    "TransformerEncoder": Layer(
        lambda: nn.TransformerEncoder(nn.TransformerEncoderLayer(6, 2, 8, dropout=0.0, batch_first=True), 2),
        (SEQUENCE,),
    ),
    "TransformerDecoder": Layer(
        lambda: RepeatedInput(
            nn.TransformerDecoder(nn.TransformerDecoderLayer(6, 2, 8, dropout=0.0, batch_first=True), 2), 2
        ),
        (SEQUENCE,),
    ),
    "Transformer": Layer(
        lambda: RepeatedInput(nn.Transformer(6, 2, 1, 1, 8, batch_first=True), 2), (SEQUENCE,), draws=True
    ),
    "Transformer without dropout": Layer(
        lambda: RepeatedInput(nn.Transformer(6, 2, 1, 1, 8, dropout=0.0, batch_first=True), 2), (SEQUENCE,)
    ),
}

LAYERS: dict[str, Layer] = (
    ACTIVATIONS | POOLS | NORMS | PADS | CONVOLUTIONS | BASIC | MATHS | EMBEDDINGS | RECURRENT | ATTENTION
)
