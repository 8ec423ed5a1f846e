"""The datasets of `ctx.mixture`: a stream that interleaves its sources by weight, and their validation sets.

A source is any dataset. It may also implement `prefetch(indices)`, which starts reading and returns at once,
`name_sample(index)`, `fingerprint()` and `tokens_per_sample`.
"""

import os
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

import numpy as np

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.data.dataset import as_indexable, has_splits, is_pipeline
from workers.numerics.blending import Blend, Weights, check_source_name, create_blend
from workers.numerics.permutation import Permutation

LONE_SOURCE = "default"
"""The source name of a token dataset outside a mixture. It keys the sample order, so it must not change."""


class Origin(NamedTuple):
    """The place of a sample in its source."""

    source: str
    epoch: int
    row: int


@dataclass(eq=False)
class Combined:
    """A dataset whose samples come from named sources, each wrapped by `as_indexable`."""

    sources: Mapping[str, Any]
    given: Mapping[str, Any] = field(default_factory=dict, kw_only=True, repr=False)
    """The sources as the program passed them, which the conformance check reads without the job's adapters."""
    __iter__ = None  # Python would otherwise iterate until an IndexError, which a stream never raises

    @cached_property
    def sizes(self) -> dict[str, int]:
        """The number of samples of each source."""
        sizes = {}
        for name, source in self.sources.items():
            with naming_source(name):  # an unsupported pipeline is refused here
                sizes[name] = len(source)
        return sizes

    @property
    def tokens_per_sample(self) -> int | None:
        """The number of tokens in a sample, if all sources state the same."""
        counts = {getattr(source, "tokens_per_sample", None) for source in self.sources.values()}
        return counts.pop() if len(counts) == 1 else None

    @cached_property
    def can_prefetch(self) -> bool:
        """Whether any source reads in the background."""
        return any(map(has_prefetch, self.sources.values()))

    def locate(self, index: int) -> Origin:
        """Return the place of a sample in its source."""
        raise NotImplementedError

    def __getitem__(self, index: int) -> Any:
        origin = self.locate(int(index))
        return self._select_epoch(origin.source, origin.epoch)[origin.row]

    def prefetch(self, indices: Iterable[int]) -> None:
        """Announce samples that will be read soon, in this order, to the sources that read in the background."""
        if not self.can_prefetch:
            return
        for (name, _), rows in self._group_rows(indices).items():
            if has_prefetch(self.sources[name]):
                self.sources[name].prefetch(rows)

    def read_ahead(self, indices: Iterable[int]) -> None:
        """Announce the batch that is read next, so that no source waits for its samples one after another."""
        self.prefetch(indices)
        readers = [name for name, each in self.sources.items() if is_pipeline(each) or hasattr(each, "read_ahead")]
        for (name, epoch), rows in self._group_rows(indices if readers else ()).items():
            if name in readers:
                self._select_epoch(name, epoch).read_ahead(np.array(rows, np.int64))

    def _select_epoch(self, name: str, epoch: int) -> Any:
        source = self.sources[name]
        return source.select_epoch(epoch) if is_pipeline(source) else source

    def _group_rows(self, indices: Iterable[int]) -> dict[tuple[str, int], list[int]]:
        rows = defaultdict(list)
        for index in indices:
            origin = self.locate(int(index))
            rows[origin.source, origin.epoch].append(origin.row)
        return rows


@dataclass(eq=False)
class Mixture(Combined):
    """A stream: its index is the unbounded position, step × global batch size + offset.

    Its length only converts `epochs` to steps. Nothing is computed before the first use, since the job has yet to
    configure the pipelines among the sources.
    """

    weights: Weights | None = None
    phases: Mapping[int, Weights] | None = None
    batch: int = 1
    seed: int = 0
    shuffle: bool = True
    _orders: dict[str, tuple[int, Permutation]] = field(default_factory=dict, init=False, repr=False)
    """Each source's latest epoch and its order."""

    @cached_property
    def blend(self) -> Blend:
        """The source of each position. Raises ProgramError if a source is empty."""
        for name, size in self.sizes.items():
            if not size:
                raise ProgramError(Reason.of("mixture_empty_source", name=name))
        return create_blend(self.sizes, self.weights, self.phases, self.batch)

    @cached_property
    def used(self) -> list[str]:
        """The names of the sources that have a weight in any phase."""
        return sorted({name for quotas in self.blend.phases.values() for name in quotas})

    def announce_examples(self) -> dict[str, Any]:
        """Announce the first sample of each source in use, and return these. One token dataset stands for its like."""
        kinds: dict[object, str] = {}
        for name in self.used:
            source = self.sources[name]
            kinds.setdefault(source.tokens_per_sample if is_token_dataset(source) else name, name)
        examples = {name: self.sources[name] for name in kinds.values()}
        for source in filter(has_prefetch, examples.values()):
            source.prefetch([0])
        return examples

    @property
    def is_opened(self) -> bool:
        """Whether anything has asked for its length or a sample."""
        return "blend" in vars(self)

    def __len__(self) -> int:
        return sum(self.sizes[name] for name in self.used)

    def locate(self, index: int) -> Origin:
        """Return the source of a stream position, and its epoch and index there. Each epoch has its own shuffle."""
        name, draw = self.blend.locate(index)
        epoch, place = divmod(draw, self.sizes[name])
        if not self.shuffle:
            return Origin(name, epoch, place)
        latest = self._orders.get(name)
        if latest is None or latest[0] != epoch:
            latest = epoch, Permutation(self.sizes[name], self.seed, name, epoch)
            self._orders[name] = latest
        return Origin(name, epoch, latest[1][place])


class NamedParts(Combined):
    """The concatenation of finite datasets."""

    @cached_property
    def parts(self) -> dict[str, range]:
        """The indices of each source that has samples."""
        borders = pairwise(accumulate(self.sizes.values(), initial=0))
        return {name: range(begin, end) for name, (begin, end) in zip(self.sizes, borders, strict=True) if begin < end}

    def __len__(self) -> int:
        return sum(self.sizes.values())

    def locate(self, index: int) -> Origin:
        """Return the part that contains an index, and the index within it."""
        if not 0 <= index < len(self):
            raise IndexError(index)
        parts = list(self.parts.items())
        name, indices = parts[bisect_right(parts, index, key=lambda part: part[1].start) - 1]
        return Origin(name, 0, index - indices.start)


@dataclass(frozen=True, slots=True)
class MixtureData:
    """The result of `ctx.mixture`."""

    train: Mixture
    validation: NamedParts | None
    notes: Sequence[Reason] = ()


def create_mixture(  # noqa: PLR0913 - keyword-only options
    sources: object,
    weights: Weights | None,
    phases: Any,
    *,
    batch: int,
    seed: int,
    shuffle: bool,
    validation_sets: object = None,
    separate: Callable[..., list[Reason]] | None = None,
) -> MixtureData:
    """Implement `ctx.mixture`. Raise ProgramError for invalid arguments.

    `separate` is `separate_sources` of the token datasets, which are a layer above this one.
    """
    if not isinstance(sources, Mapping) or not sources:
        raise ProgramError(Reason.of("mixture_no_sources", type=type(sources).__name__))
    blend = create_blend(dict.fromkeys(sources, 1), weights, phases, batch)  # so that the traceback shows the call
    training = {}
    validation = {}
    for name, source in sorted(sources.items()):
        is_split = has_splits(source)
        training[name] = source.train if is_split else source
        if is_split and source.validation is not None:
            validation[name] = source.validation
    validation = dict(sorted((validation | _read_validation_sets(validation_sets)).items()))
    notes = separate(training, validation, blend.phases.values()) if separate else []
    # The program may change its dicts later, for example to build a second mixture.
    weights = None if weights is None else dict(weights)
    phases = {int(step): dict(each) for step, each in (phases or {}).items()}
    stream = Mixture(_adapt_sources(training), weights, phases, batch, seed, shuffle, given=training)
    return MixtureData(stream, NamedParts(_adapt_sources(validation), given=validation) if validation else None, notes)


def _read_validation_sets(given: object) -> dict[str, Any]:
    if given is None:
        return {}
    if not isinstance(given, Mapping) or any(map(has_splits, given.values())):
        raise ProgramError(Reason.of("mixture_validation_sets"))
    for name in given:
        check_source_name(name)
    return dict(given)


def _adapt_sources(given: Mapping[str, Any]) -> dict[str, Any]:
    sources = {}
    for name, source in given.items():
        if isinstance(source, Combined):
            raise ProgramError(Reason.of("mixture_nested", name=name))
        if isinstance(source, str | os.PathLike):
            raise ProgramError(Reason.of("mixture_source_path", name=name))
        with naming_source(name):
            sources[name] = as_indexable(source)
    return sources


@contextmanager
def naming_source(name: str) -> Iterator[None]:
    """Add the source's name to a ProgramError."""
    try:
        yield
    except ProgramError as error:
        raise ProgramError(Reason.of("mixture_in_source", name=name, why=error)) from None


def has_prefetch(source: Any) -> bool:
    """Return whether a source takes announcements of its next samples."""
    return callable(getattr(source, "prefetch", None))


def is_token_dataset(dataset: Any) -> bool:
    """Return whether `ctx.token_dataset` has made this. A user's class with the same methods keeps its order."""
    return getattr(dataset, "is_token_dataset", False) is True
