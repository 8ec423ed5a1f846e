"""Enumeration of MindSpore's public API, and the reasons why some names are untested."""

import inspect
from types import ModuleType

import mindspore.dataset as ds
from mindspore import nn
from mindspore.dataset import audio, text, transforms, vision
from mindspore.dataset.engine import datasets

LOOPS = "replaced by Muster's training loop"
DEVICES = "replaced by Muster's parallelism"
UNTESTED: dict[str, str] = {
    **dict.fromkeys(
        (
            "TrainOneStepWithLossScaleCell",
            "ForwardValueAndGrad",
            "GetNextSingleOp",
            "ParameterUpdate",
            "WithEvalCell",
            "WithGradCell",
            "GradAccumulationCell",
            "DynamicLossScaleUpdateCell",
            "FixedLossScaleUpdateCell",
            "Jvp",
            "Vjp",
        ),
        LOOPS,
    ),
    **dict.fromkeys(
        (
            "DistributedGradReducer",
            "PipelineGradReducer",
            "PipelineCell",
            "MicroBatchInterleaved",
            "VirtualDatasetCellTriple",
            "AdaSumByDeltaWeightWrapCell",
            "AdaSumByGradWrapCell",
            "OptTFTWrapper",
        ),
        DEVICES,
    ),
    **dict.fromkeys(
        ("Cell", "Optimizer", "LossBase", "CellDict", "CellList", "SequentialCell"), "base class or container"
    ),
    **dict.fromkeys(("DenseThor", "Conv2dThor", "EmbeddingThor", "EmbeddingLookupThor"), "used only by nn.thor"),
    **dict.fromkeys(("TrainOneStepCell", "WithLossCell"), "see Program patterns"),
    "GraphCell": "loads a MindIR graph without trainable weights",
    "Range": "returns a constant",
    "SparseToDense": "takes a COOTensor, which datasets cannot produce",
    "SparseTensorDenseMatmul": "takes a COOTensor's components, which datasets cannot produce",
    "SampledSoftmaxLoss": "takes the layer's weights as arguments, and has its own class sampler",
    "thor": "takes the network, not its parameters; for Ascend and GPU",
    "DecodeVideo": "needs MindSpore built with FFmpeg",
    "VideoDecoder": "needs MindSpore built with FFmpeg",
    "JiebaTokenizer": "needs dictionaries that are not in the package",
    "SentencePieceTokenizer": "needs a model that is not in the package",
    "ToVectors": "needs word vectors that are not in the package",
    "OBSMindDataset": "reads from cloud storage",
    "RandomDataset": "generates new samples in each epoch",
    "PaddedDataset": "pads the last batch, which Muster does not need",
    "Plugin": "loads a user library",
}


def _cells() -> dict[str, str]:
    """Return the cells of mindspore.nn, and the module that each comes from."""
    members = {name: getattr(nn, name) for name in nn.__all__}
    return {
        name: cell.__module__ for name, cell in members.items() if inspect.isclass(cell) and issubclass(cell, nn.Cell)
    }


def losses() -> list[str]:
    """Return the losses."""
    return [name for name, module in _cells().items() if ".loss." in module]


def optimizers() -> list[str]:
    """Return the optimizers."""
    return [*(name for name, module in _cells().items() if ".optim." in module), "thor"]


def schedules() -> list[str]:
    """Return the learning rate schedules, both cells and functions that return a list."""
    return [name for name in nn.__all__ if name.endswith(("LR", "_lr"))]


def layers() -> list[str]:
    """Return all other cells."""
    others = {*losses(), *optimizers(), *schedules()}
    return [name for name in _cells() if name not in others]


def operations(module: ModuleType) -> list[str]:
    """Return the transforms of one module of mindspore.dataset."""
    return [name for name, value in vars(module).items() if inspect.isclass(value) and _is_callable(value)]


def _is_callable(cls: type) -> bool:
    return any("__call__" in vars(base) for base in cls.__mro__)


def sources() -> list[str]:
    """Return the datasets."""
    return [name for name in ds.__all__ if name.endswith("Dataset")]


def explain_untested(name: str) -> str:
    """Return why a public name has no case."""
    cls = getattr(ds, name, None)
    if inspect.isclass(cls) and name.endswith("Dataset") and name not in UNTESTED:
        like = "ImageFolderDataset, by index" if issubclass(cls, datasets.MappableDataset) else "TextFileDataset, whole"
        return f"needs external data; read like {like}"
    return UNTESTED.get(name, "no case yet")


TRANSFORM_MODULES = {"vision": vision, "transforms": transforms, "text": text, "audio": audio}
