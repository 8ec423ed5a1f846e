"""Compatibility cases for mindspore.dataset sources and operations, on small synthetic files."""

import struct
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import mindspore.dataset as ds
import numpy as np
from mindspore.dataset import vision
from mindspore.mindrecord import FileWriter

COUNT = 12
NUMBERS = np.arange(COUNT * 3, dtype=np.float32).reshape(COUNT, 3)


class Items:
    """A typical random-access source."""

    def __len__(self) -> int:
        return COUNT

    def __getitem__(self, index: int) -> tuple[Any, Any]:
        return NUMBERS[index], np.int32(index)


def _generated() -> Iterator[tuple[Any]]:
    for row in NUMBERS:
        yield (row,)


def _pictures() -> Any:
    return np.random.default_rng(2).integers(0, 256, (COUNT, 28, 28, 3)).astype(np.uint8)


def _mnist(folder: Path, prefix: str = "train") -> str:
    images = folder / f"{prefix}-images-idx3-ubyte"
    labels = folder / f"{prefix}-labels-idx1-ubyte"
    images.write_bytes(struct.pack(">IIII", 2051, COUNT, 28, 28) + _pictures()[..., 0].tobytes())
    labels.write_bytes(struct.pack(">II", 2049, COUNT) + bytes(index % 10 for index in range(COUNT)))
    return str(folder)


def _cifar(folder: Path) -> str:
    # The CIFAR reader expects 10,000 rows per file.
    rows = np.random.default_rng(2).integers(0, 10, (10000, 1 + 3072)).astype(np.uint8)
    (folder / "data_batch_1.bin").write_bytes(rows.tobytes())
    return str(folder)


def _folders(folder: Path) -> str:
    for number, picture in enumerate(_pictures()):
        (folder / f"class{number % 3}").mkdir(exist_ok=True)
        vision.write_png(str(folder / f"class{number % 3}" / f"{number}.png"), picture)
    return str(folder)


def _lines(folder: Path) -> str:
    (folder / "lines.txt").write_text("".join(f"line {number}\n" for number in range(COUNT)))
    return str(folder / "lines.txt")


def _table(folder: Path) -> str:
    (folder / "table.csv").write_text("".join(f"{number},{number / 2}\n" for number in range(COUNT)))
    return str(folder / "table.csv")


def _records(folder: Path) -> str:
    path = str(folder / "records.mindrecord")
    writer = FileWriter(path, 1, overwrite=True)
    writer.add_schema({"number": {"type": "int32"}, "row": {"type": "float32", "shape": [3]}})
    writer.write_raw_data([{"number": number, "row": row} for number, row in enumerate(NUMBERS)])
    writer.commit()
    return path


def _plain() -> Any:
    return ds.NumpySlicesDataset(NUMBERS, ["x"], shuffle=False)


def _tripled(x: Any) -> Any:
    return x * 3


def _is_even(x: Any) -> bool:
    return bool(x[0] % 2 == 0)


SOURCES: dict[str, Callable[[Path], Any]] = {
    "NumpySlicesDataset": lambda folder: ds.NumpySlicesDataset((NUMBERS, np.arange(COUNT)), ["x", "y"]),
    "GeneratorDataset": lambda folder: ds.GeneratorDataset(Items(), ["x", "y"]),
    "GeneratorDataset of a generator": lambda folder: ds.GeneratorDataset(_generated, ["x"]),
    "MnistDataset": lambda folder: ds.MnistDataset(_mnist(folder), "train"),
    "FashionMnistDataset": lambda folder: ds.FashionMnistDataset(_mnist(folder), "train"),
    "KMnistDataset": lambda folder: ds.KMnistDataset(_mnist(folder), "train"),
    "Cifar10Dataset": lambda folder: ds.Cifar10Dataset(_cifar(folder), "train", COUNT, shuffle=False),
    "FakeImageDataset": lambda folder: ds.FakeImageDataset(COUNT, (8, 8, 3)),
    "ImageFolderDataset": lambda folder: ds.ImageFolderDataset(_folders(folder), decode=True),
    "CSVDataset": lambda folder: ds.CSVDataset(_table(folder), column_defaults=[0, 0.0], column_names=["a", "b"]),
    "TextFileDataset": lambda folder: ds.TextFileDataset(_lines(folder)),
    "MindDataset": lambda folder: ds.MindDataset(_records(folder)),
}

OPERATIONS: dict[str, Callable[[Path], Any]] = {
    "map()": lambda folder: _plain().map([_tripled], ["x"]),
    "rename(), project()": lambda folder: _plain().rename(["x"], ["z"]).project(["z"]),
    "shuffle()": lambda folder: _plain().shuffle(4),
    "take(), skip()": lambda folder: _plain().skip(2).take(8),
    "a + b": lambda folder: _plain() + _plain(),
    "ds.zip()": lambda folder: ds.zip((_plain(), _plain().rename(["x"], ["z"]))),
    "split()": lambda folder: _plain().split([8, 4], randomize=False)[0],
    "filter()": lambda folder: _plain().filter(_is_even, ["x"]),
    "repeat()": lambda folder: _plain().repeat(2),
    "batch()": lambda folder: _plain().batch(1),
    "batch(), then map()": lambda folder: _plain().batch(1).map([_tripled], ["x"]),
    "padded_batch()": lambda folder: _plain().padded_batch(1, pad_info={}),
    "SubsetSampler": lambda folder: ds.NumpySlicesDataset(NUMBERS, ["x"], sampler=ds.SubsetSampler([1, 3, 5])),
    "WeightedRandomSampler": lambda folder: ds.NumpySlicesDataset(
        NUMBERS, ["x"], sampler=ds.WeightedRandomSampler([0.5] * COUNT, 4)
    ),
    "DistributedSampler": lambda folder: ds.NumpySlicesDataset(NUMBERS, ["x"], num_shards=2, shard_id=0),
}

PLAIN = {"batch()": lambda folder: _plain()}
"""Reference pipelines for cases in which Muster does the batching."""
