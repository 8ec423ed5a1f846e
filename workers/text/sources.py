"""Resolution of files, folders and hub ids to the files and records that `text_dataset` reads."""

import math
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import groupby
from pathlib import Path

from workers.common.errors import ProgramError
from workers.common.jobfolder.dataset_layout import Dataset, Span, group_files, list_folder, open_dataset
from workers.common.messages.reason import Reason
from workers.text.documents import TextOptions
from workers.text.readers.files import SUFFIXES, detect_format, get_suffix, open_parquet, scan_file
from workers.text.readers.record import count_parsed
from workers.weights.pretrained.datasets import HubDataset, parse_yaml
from workers.weights.pretrained.hub import ModelSource

Fetch = Callable[[Sequence[str]], list[Path]]


class DownloadTooLarge(Exception):
    """The selected files of a hub dataset exceed the limit of a check."""


@dataclass(slots=True)
class SourceResolver:
    """Selects the data of one call. A source is a Path, or a hub id as a string."""

    hub: ModelSource
    options: TextOptions
    max_download_bytes: float = math.inf
    """The cached files count too, so that the result does not depend on the cache."""
    notes: list[Reason] = field(default_factory=list)
    _used: dict[str, tuple[Dataset, set[str]]] = field(default_factory=dict)

    def resolve(
        self, training: Sequence[Path | str], validation: Sequence[Path | str]
    ) -> tuple[list[Path], list[Path], TextOptions]:
        """Return the training files, the validation files, and the options with the `spans` of both."""
        options = self.options
        if options.dataset_config and not any(map(_is_dataset, (*training, *validation))):
            raise ProgramError(Reason.of("dataset_config_for_files", config=options.dataset_config))
        trained = [*self._select(training, options.split, is_validation=False)]
        sources = validation or (training if options.eval_split else ())
        held_out = [*self._select(sources, options.eval_split, is_validation=True)]
        self.notes += [note for dataset, used in self._used.values() for note in dataset.describe_unused(used)]
        spans = tuple(span for _, span in (*trained, *held_out))
        options = replace(options, spans=spans if any(spans) else ())
        return [path for path, _ in trained], [path for path, _ in held_out], options

    def _select(
        self, sources: Sequence[Path | str], split: str | None, *, is_validation: bool
    ) -> Iterator[tuple[Path, Span | None]]:
        fields = self.options.map_columns().fields
        for is_dataset, group in groupby(sources, _is_dataset):
            for dataset, fetch in map(self._open, group) if is_dataset else [_open_files([*map(Path, group)])]:
                expression = split or (dataset.validation_split if is_validation else "train")
                selected = dataset.select(expression, partial(self._count, fetch))
                names = [name for name, _ in selected]
                if is_dataset:
                    self.notes.append(dataset.describe(expression, names))
                    self._used.setdefault(dataset.name, (dataset, set()))[1].update(names)
                files = [*zip(fetch(names), (span for _, span in selected), strict=True)]
                yield from [file for file in files if not (is_dataset and _is_empty_shard(file[0], fields))] or files

    def _open(self, source: Path | str) -> tuple[Dataset, Fetch]:
        config = self.options.dataset_config
        if isinstance(source, Path):
            parse = partial(parse_yaml, self.hub.access)
            files = list_folder(source)
            dataset = open_dataset(source.name, files, config, lambda file: (source / file).read_bytes(), parse)
            return dataset, lambda names: [source / name for name in names]
        remote = HubDataset(self.hub, source)
        fetched: set[str] = set()

        def fetch(names: Sequence[str]) -> list[Path]:
            fetched.update(names)
            if sum(remote.snapshot.files[name] for name in fetched) > self.max_download_bytes:
                raise DownloadTooLarge(remote.name)
            return remote.fetch(names)

        return remote.open(config), fetch

    def _count(self, fetch: Fetch, name: str, limit: int | None) -> int:
        return count_records(fetch([name])[0], self.options.map_columns().fields, limit)


def find_folder(name: str, files: Mapping[str, str | Path]) -> Path | None:
    """Return the path of a folder of which only files are named, as FOLDER/FILE."""
    member = next((each for each in files if each.startswith(f"{name}/")), None)
    return Path(files[member]).parents[member.removeprefix(f"{name}/").count("/")] if member else None


def _is_dataset(source: Path | str) -> bool:
    return isinstance(source, str) or source.is_dir()


def _is_empty_shard(path: Path, fields: Collection[str]) -> bool:
    """Spark and filters leave files without records, which a user cannot remove from a hub dataset."""
    kind = SUFFIXES.get(get_suffix(path.name))
    if kind == "parquet":
        return not count_records(path, (), 1)
    return kind in ("json", "table") and next(scan_file(path, fields, accepts_empty=True), None) is None


def _open_files(paths: Sequence[Path]) -> tuple[Dataset, Fetch]:
    dataset = replace(group_files([*map(str, paths)]), name=group_files([path.name for path in paths]).name)
    return dataset, lambda names: [*map(Path, names)]


def count_records(path: Path, fields: Collection[str], limit: int | None) -> int:
    """Return the number of a file's records, or `limit` if it has more."""
    match detect_format(path, fields):
        case "parquet":
            with open_parquet(path) as file:
                return int(min(file.metadata.num_rows, limit or math.inf))
        case "json" | "table":
            return count_parsed(scan_file(path, fields, accepts_empty=True), limit)
        case _:
            raise ProgramError(Reason.of("dataset_no_records", file=path.name))
