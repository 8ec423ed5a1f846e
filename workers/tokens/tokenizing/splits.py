"""The inputs of a tokenization job that names a hub dataset, a configuration or a split.

A hub file's location is hf://datasets/OWNER/NAME@COMMIT/PATH, which is the same on all nodes. Only the rank that reads
a file downloads it, so the file is not divided among ranks.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cache, partial
from itertools import groupby
from pathlib import Path

import msgspec

from workers.common.errors import ProgramError
from workers.common.jobfolder.dataset_layout import (
    CARD_FILES,
    Dataset,
    Span,
    group_files,
    is_alias,
    is_dataset_id,
    open_dataset,
)
from workers.common.messages.reason import Reason
from workers.tokens.locations import Location, open_location
from workers.tokens.stores import BROKEN_LINK
from workers.tokens.tokenizing.documents import count_records
from workers.tokens.tokenizing.inputs import HUB_PREFIX, Input, InputSource, Unit, list_inputs
from workers.tokens.tokenizing.settings import Settings
from workers.weights.pretrained.datasets import HubDataset, parse_yaml
from workers.weights.pretrained.hub import ModelSource


class SplitInputs:
    """Lists and downloads the files of a job's splits."""

    def __init__(self, settings: Settings, hub: ModelSource, environment: Mapping[str, str]) -> None:
        self._settings = settings
        self._hub = hub
        self._environment = environment
        self._datasets = cache(partial(HubDataset, hub))
        self._counts: dict[tuple[Input, int | None], int] = {}
        self.notes: list[Reason] = []
        self._has_splits = bool(settings.split or settings.dataset_config)
        self.is_used = self._has_splits or any(map(is_dataset_id, settings.inputs))
        """Otherwise, all data files of a folder are input, in the order of their paths."""

    def select(self, output: Location) -> list[tuple[Input, Span | None]]:
        """Return the files in order, each with its slice of records. Raises ProgramError."""
        self.notes = []
        split = self._settings.split or "train"
        selected = []
        for dataset, inputs in self._open_all(output):
            chosen = dataset.select(split, partial(self._count, inputs))
            names = [name for name, _ in chosen]
            self.notes += [dataset.describe(split, names), *dataset.describe_unused(names)]
            selected += [(inputs[name], span) for name, span in chosen]
        _refuse_broken_links(each for each, _ in selected)
        return selected

    def download(self, unit: Unit) -> Unit:
        """Return a unit with this node's copies in place of its hub files."""
        inputs = self._download([piece.input for piece in unit])
        return tuple(msgspec.structs.replace(piece, input=each) for piece, each in zip(unit, inputs, strict=True))

    def _download(self, inputs: Sequence[Input]) -> Iterator[Input]:
        for prefix, group in groupby(inputs, lambda each: each.is_on_hub and each.location.split("/")[3:5]):
            if not prefix:
                yield from group
                continue
            files = [each.location.split("/", 5)[5] for each in group]
            for path in self._find_dataset("/".join(prefix)).fetch(files):
                file = open_location(path, {}).stat()
                if file is None:
                    raise ProgramError(Reason.of("tokenize_input_missing", location=str(path)))
                yield Input(str(file), file.size, file.version)

    def _find_dataset(self, name: str) -> HubDataset:
        datasets = map(self._datasets, filter(is_dataset_id, self._settings.inputs))
        return next(each for each in datasets if each.name == name)

    def _open_all(self, output: Location) -> Iterator[tuple[Dataset, dict[str, Input]]]:
        config = self._settings.dataset_config
        datasets = {text: self._open(text, output) for text in self._settings.inputs}
        if config and not any(datasets.values()):
            raise ProgramError(Reason.of("dataset_config_for_files", config=config))
        for is_dataset, texts in groupby(datasets, lambda text: bool(datasets[text])):
            if is_dataset:
                yield from filter(None, map(datasets.get, texts))
                continue
            # A slice counts the records in the order of the arguments.
            listings = [list_inputs([open_location(text, self._environment)], output) for text in texts]
            inputs = {each.location: each for listed, _ in listings for each in listed}
            ignored = [name for _, names in listings for name in names]
            dataset = group_files([*inputs])
            yield Dataset(dataset.name, dataset.splits, [*inputs, *ignored]), inputs

    def _open(self, text: str, output: Location) -> tuple[Dataset, dict[str, Input]] | None:
        """Return a dataset and its files by their relative paths, or None for what `list_inputs` lists."""
        config = self._settings.dataset_config
        if is_dataset_id(text):
            remote = self._datasets(text)
            commit = remote.snapshot.commit
            sizes = remote.snapshot.files.items()
            inputs = {name: Input(f"{HUB_PREFIX}{remote.name}/{name}", size, commit) for name, size in sizes}
            return remote.open(config), inputs
        folder = open_location(text, self._environment)
        listed = folder.list_files() if self._has_splits and not folder.stat() else []
        if not listed:
            return None
        listed += filter(None, ((folder / name).stat() for name in CARD_FILES))  # listings omit hidden files
        files = [file for file in listed if not str(file).startswith(str(output / ""))]
        inputs = {str(each).removeprefix(str(folder / "")): Input(str(each), each.size, each.version) for each in files}
        if text.startswith("/"):
            aliased = cache(lambda parent: is_alias(Path(text), text / parent))
            inputs = {name: each for name, each in inputs.items() if not any(map(aliased, Path(name).parents[:-1]))}
        _refuse_broken_links(inputs[name] for name in CARD_FILES if name in inputs)
        parse = partial(parse_yaml, self._hub.access)
        return open_dataset(text, inputs, config, lambda name: (folder / name).read() or b"", parse), inputs

    def _count(self, inputs: Mapping[str, Input], name: str, limit: int | None) -> int:
        key = inputs[name], limit
        if key not in self._counts:
            [item] = self._download([inputs[name]])
            source = InputSource(item.open(self._environment))
            self._counts[key] = count_records(source, self._settings, limit)
        return self._counts[key]


def _refuse_broken_links(inputs: Iterable[Input]) -> None:
    if broken := [each.location for each in inputs if each.version == BROKEN_LINK]:
        raise ProgramError(Reason.of("tokenize_input_missing", location=min(broken)))
