"""Analysis of a script's data pipeline, and fast-forwarding to a checkpoint's position.

A pipeline prefetches in other threads and processes, so its state at a step cannot be saved. It is rebuilt instead:
by seeking if every stage is known to be stateless, otherwise by reading the consumed batches again.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Any

import xxhash
from mindspore import dataset as ds
from mindspore.train import DatasetHelper

from workers.compute.internals.training_loop import get_initial_step
from workers.compute.script.objects import describe
from workers.snapshot.graph import ObjectGraph

SEEKABLE = frozenset(
    {
        "NumpySlicesDataset",
        "_NumpySlicesDataset",
        "ImageFolderDataset",
        "MnistDataset",
        "Cifar10Dataset",
        "Cifar100Dataset",
        "BatchDataset",
        "MapDataset",
        "ProjectDataset",
        "RenameDataset",
        "SequentialSampler",
        "RandomSampler",
        "DistributedSampler",
        "Decode",
        "Resize",
        "CenterCrop",
        "Rescale",
        "Normalize",
        "HWC2CHW",
        "ToTensor",
        "TypeCast",
        "OneHot",
        "list",
        "tuple",
        "dict",
        "ndarray",
    }
)


class Pipeline:
    """A training dataset, inspected before its iterator starts."""

    def __init__(self, data: ds.Dataset) -> None:
        self.data = data
        self.graph = ObjectGraph({"dataset": data}, describe)
        objects = [item for item in self.graph.objects.values() if not isinstance(item, type)]
        self.is_seekable = all(_is_seekable(type(item)) for item in objects)
        stages = [item for item in objects if isinstance(item, ds.Dataset)]
        self.is_synchronized = bool(data.is_sync()) or any(vars(stage).get("callbacks") for stage in stages)

    def digest(self) -> str:
        """Return a digest of the data and file names that the pipeline holds in containers."""
        digest = xxhash.xxh3_64()
        for owner, value in self.graph.baseline_values():
            if type(owner).__name__ in ("ndarray", "list", "tuple") or isinstance(owner, ds.Dataset):
                digest.update(ascii(value).encode())
        return digest.hexdigest()


class Remainder:
    """The batches left after a checkpoint. Each iteration yields one epoch."""

    def __init__(self, batches: Iterable[Any], is_epoch_over: bool) -> None:
        self._batches = batches
        self._is_epoch_over = is_epoch_over

    def __iter__(self) -> Iterator[Any]:
        is_over = self._is_epoch_over
        self._is_epoch_over = False
        return iter(() if is_over else self._batches)


def read_shard(data: Any) -> tuple[int, int]:
    """Return the `shard_id` and `num_shards` of the first sharded source, or (0, 1)."""
    sampler = getattr(data, "sampler", None)
    source = sampler if isinstance(sampler, ds.DistributedSampler) else data
    count = getattr(source, "num_shards", None) or 1
    if count > 1:
        return source.shard_id, count
    shards = (read_shard(child) for child in getattr(data, "children", ()))
    return next((shard for shard in shards if shard[1] > 1), (0, 1))


def skip_batches(batches: Iterable[Any], steps: int, epochs: int, report: Callable[[int], None]) -> None:
    """Read and discard `steps` batches, over at most `epochs` epochs."""
    stream = (batch for _ in range(epochs) for batch in batches)
    for count, _ in zip(range(steps), stream, strict=False):
        report(count)


def seek(data: ds.Dataset, steps: int, epochs: int) -> Iterable[Any]:
    """Return a new iterator that starts `steps` batches after the script's own initial step."""
    own = get_initial_step(data)
    data.set_init_step(data.get_init_step() + steps)
    try:
        batches: Iterable[Any] = DatasetHelper(data, False, -1, epochs)
    finally:
        data.set_init_step(own)
    return batches


def _is_seekable(kind: type) -> bool:
    return kind.__name__ in SEEKABLE and kind.__module__.partition(".")[0] in ("mindspore", "builtins", "numpy")
