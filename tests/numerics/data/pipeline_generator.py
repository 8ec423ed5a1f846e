"""Generates mindspore.dataset pipelines whose values identify their source and row. Shares no code with Muster."""

import random
from dataclasses import dataclass, field
from pathlib import Path

import mindspore.dataset as ds
import numpy as np
from mindspore.dataset import vision

CLASS_SIZES = {"a": 7, "b": 3, "c": 5}
FILE_ROWS = sum(CLASS_SIZES.values())
STRIDE = 1000
"""A value is its source's number times this, plus its row."""


def write_files(folder: Path) -> None:
    """Write an image folder and a text file, in which a row's content is its index."""
    names = [name for name, size in CLASS_SIZES.items() for _ in range(size)]
    for row, name in enumerate(names):
        (folder / "images" / name).mkdir(parents=True, exist_ok=True)
        vision.write_png(str(folder / "images" / name / f"{row:02}.png"), np.full((1, 1, 3), row, np.uint8))
    (folder / "lines").write_text("\n".join(map(str, range(FILE_ROWS))))


class Rotating(ds.Sampler):
    """A sampler with state: its own generator and a counter."""

    def __init__(self, count):
        super().__init__(count)
        self.generator = np.random.RandomState(3)
        self.epoch = 0

    def __iter__(self):
        self.epoch += 1
        return iter(((self.generator.permutation(self.dataset_size) + self.epoch) % self.dataset_size).tolist())


@dataclass
class Generated:
    """A pipeline, its description as code, and the kinds of operations in it."""

    dataset: object
    text: str
    kinds: set = field(default_factory=set)
    other_parts: list = field(default_factory=list)
    """If the last operation that selects rows is a split: the other parts."""

    def then(self, dataset, text, *kinds):
        return Generated(dataset, self.text + text, self.kinds | set(kinds))


def count_rows(dataset) -> int:
    return sum(1 for _ in dataset.create_tuple_iterator(num_epochs=1, output_numpy=True))


class Generator:
    """Each seed gives one pipeline. All have columns that are named after their place in a zip."""

    def __init__(self, seed: int, folder: Path):
        self.rng = random.Random(seed)
        self.folder = folder
        self.sources = 0

    def make(self, column="c", depth=2) -> Generated:
        made = self._make_input(column, depth)
        for _ in range(self.rng.choice([0, 1, 1, 2, 3] if depth == 2 else [0, 0, 1, 2])):
            made = self._add_operation(made)
        return made

    def _make_input(self, column, depth):
        kind = self.rng.choice(["source", "source", "zip", "concat"]) if depth else "source"
        if kind == "source":
            return self._make_source(column)
        if kind == "concat":
            one = self.make(column, 0)
            two = self.make(column, 0)
            return Generated(one.dataset + two.dataset, f"({one.text} + {two.text})", one.kinds | two.kinds | {kind})
        state = self.rng.getstate()
        one = self.make(column + "0", depth - 1)
        if self.rng.random() < 0.4:  # the same structure, as for images and their masks
            self.rng.setstate(state)
        two = self.make(column + "1", depth - 1)
        both = ds.zip((one.dataset, two.dataset))
        kinds = {kind} if one.text == two.text else {kind, "unlike"}
        return Generated(both, f"zip({one.text}, {two.text})", one.kinds | two.kinds | kinds)

    def _make_source(self, column):
        self.sources += 1
        offset = self.sources * STRIDE
        kind = self.rng.choice(["slices", "slices", "generator", "images", "text"])
        if kind == "text":
            shuffle = self.rng.random() < 0.5
            lines = ds.TextFileDataset(str(self.folder / "lines"), shuffle=shuffle, num_parallel_workers=1)
            numbers = lines.map(
                lambda text: np.int64(offset + int(text.item())), "text", column, num_parallel_workers=1
            )
            return Generated(numbers, f"text(shuffle={shuffle})", {kind, "shuffled" if shuffle else "ordered"})
        rows = FILE_ROWS if kind == "images" else self.rng.choice([6, 11, FILE_ROWS])
        name, options = self._choose_sampler(rows)
        if kind == "slices":
            source = ds.NumpySlicesDataset({column: offset + np.arange(rows)}, **options)
        elif kind == "generator":
            source = ds.GeneratorDataset(offset + np.arange(rows), [column], **options)
        else:
            source = ds.ImageFolderDataset(str(self.folder / "images"), decode=True, num_parallel_workers=1, **options)
        made = Generated(source, f"{kind}({rows}, {name})", {kind, name})
        if self.rng.random() < 0.3:
            made = self._split_source(made)
        if kind != "images":
            return made

        def identify(dataset):
            numbers = dataset.map(
                lambda image: offset + np.int64(image[0, 0, 0]), "image", column, num_parallel_workers=1
            )
            return numbers.project(column)

        return Generated(identify(made.dataset), made.text, made.kinds, [*map(identify, made.other_parts)])

    def _choose_sampler(self, rows):
        rng = self.rng
        count = rng.randint(max(1, rows // 2), rows)
        indices = rng.sample(range(rows), count)
        weights = [rng.choice([0.5, 1.0, 4.0]) for _ in range(rows)]
        choices = {
            "ordered": lambda: {"shuffle": False},
            "shuffled": dict,
            "first": lambda: {"shuffle": False, "num_samples": count},
            "num_samples": lambda: {"num_samples": count},
            "one_shard": lambda: {"num_shards": 1, "shard_id": 0},
            "sequential": lambda: {"sampler": ds.SequentialSampler(rows - count, count)},
            "random": lambda: {"sampler": ds.RandomSampler(num_samples=count)},
            "subset": lambda: {"sampler": ds.SubsetSampler(indices)},
            "subset_random": lambda: {"sampler": ds.SubsetRandomSampler(indices, rng.choice([None, count // 2 + 1]))},
            "weighted": lambda: {"sampler": ds.WeightedRandomSampler(weights, count)},
            "weighted_once": lambda: {"sampler": ds.WeightedRandomSampler(weights, count, replacement=False)},
            "user": lambda: {"sampler": Rotating(count)},
        }
        name = rng.choice([*choices, "ordered", "ordered", "ordered", "shuffled", "shuffled", "shuffled"])
        return name, choices[name]()

    def _split_source(self, made):
        made = self._split(made, "source_split")
        if "source_split" in made.kinds and self.rng.random() < 0.5:
            name, options = self._choose_sampler(made.dataset.get_dataset_size())
            if "sampler" in options:
                made.dataset.use_sampler(options["sampler"])
                made.text += f".use_sampler({name})"
                made.kinds |= {name, "use_sampler"}
        return made

    def _split(self, made, kind):
        rows = count_rows(made.dataset)
        if rows < 4 or made.kinds & {"weighted", "num_samples", "user"}:
            return made
        borders = sorted(self.rng.sample(range(1, rows), self.rng.randint(1, 3)))
        sizes = np.diff([0, *borders, rows]).tolist()
        randomize = (kind == "source_split" and self.rng.random() < 0.8) or kind == "split"
        parts = list(made.dataset.split(sizes, randomize))
        place = self.rng.randrange(len(parts))
        part = made.then(parts.pop(place), f".split({sizes}, {randomize})[{place}]", kind)
        part.other_parts = parts
        return part

    def _add_operation(self, made):
        dataset = made.dataset
        rng = self.rng
        kind = rng.choice(["shuffle", "shuffle", "take", "take", "skip", "repeat", "split", "split", "map"])
        if kind == "split":
            return self._split(made.then(dataset.map(np.copy, num_parallel_workers=1), ".map()"), kind)
        if kind == "map":
            return made.then(dataset.map(np.copy, num_parallel_workers=1), ".map()", kind)
        if kind in ("shuffle", "repeat"):
            count = rng.choice([2, 4, 100] if kind == "shuffle" else [1, 2, 3])
        else:
            rows = count_rows(dataset)
            count = rng.randint(0, rows - 1) if kind == "skip" else rng.choice([-1, *range(1, rows + 2)])
        return made.then(getattr(dataset, kind)(count), f".{kind}({count})", kind)
