"""The job's side of the comparison of data: reads samples with the job's own data loader, in a process of its own.

The ranks store only digests of their micro-batches. These show that the survey reads what the ranks trained on.
Generated samples are the exception: the ranks store their columns.

If the ranks compared the data themselves, they would have to read whole epochs while training waits, and store samples.
"""

import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import numpy as np

from workers.common.messages.reason import Reason
from workers.common.wire.protocol import Work
from workers.compute.engine.evaluation import evaluate, open_evaluation
from workers.compute.loading.building import with_samples
from workers.conformance.recordings import RankRecording, ReferenceRequest, Unchecked, digest_samples
from workers.conformance.reference.building import build_program, is_pipeline
from workers.conformance.samples import (
    Column,
    DataSurvey,
    Epochs,
    FedBatch,
    Origin,
    Row,
    digest_row,
    list_values,
    pack_column,
    select_evaluation_batches,
    unpack_columns,
)
from workers.data.arrangement import arrange_data, create_sampling
from workers.data.feed import Feed
from workers.data.mixture import Combined, Mixture
from workers.numerics.sampling import Ids, Sampling
from workers.numerics.state import Array
from workers.program import Program

MIN_EPOCHS = 2
MAX_EPOCHS = 8
SAMPLE_SECONDS = 1.0
SAMPLE_ROWS = 20_000
"""After SAMPLE_SECONDS of CPU time or this many rows, only the first MIN_EPOCHS epochs are completed."""
MAX_EPOCH_SECONDS = 5.0
MAX_EPOCH_ROWS = 200_000
"""An epoch that exceeds this or MAX_EPOCH_SECONDS is sampled."""
WINDOW_SAMPLES = 4096
"""The number of consecutive positions of a stream whose order is examined."""


class RowReader:
    """Reads a dataset's samples before `transform` and `collate`."""

    def __init__(self, dataset: Any, program: Program, seed: int, *, is_indexed: bool) -> None:
        self._feed = Feed(dataset, replace(program, transform=None, collate=None), seed)
        self._is_indexed = is_indexed
        self.length = self._feed.length

    def read(self, ids: Ids, epoch: int) -> Sequence[Any]:
        """Return the samples of a pipeline. The reference reads other datasets by index."""
        if self._is_indexed or not len(ids):
            return ()
        return self._feed.read_items(ids, epoch)

    def digest(self, ids: Ids, epoch: int) -> list[Row]:
        """Return what identifies each sample."""
        if self._is_indexed:
            return [(index,) for index in ids.tolist()]
        return [digest_row(item) for item in self.read(ids, epoch)]

    def describe(self, ids: Ids, epoch: int, arrays: Sequence[Array]) -> FedBatch:
        """Return a micro-batch with the samples that it was made of."""
        columns = list(map(pack_column, arrays))
        dataset = self._feed.dataset
        if not isinstance(dataset, Combined):
            return FedBatch(epoch, ids.tolist(), columns, list(map(_pack_row, self.read(ids, epoch))))
        origins = _list_origins(dataset, ids.tolist())
        rows = [
            _pack_row(*self._feed.read_items(np.array([index]), epoch)) if is_pipeline(dataset.given.get(name)) else []
            for index, (name, _, _) in zip(ids.tolist(), origins, strict=True)
        ]
        return FedBatch(epoch, ids.tolist(), columns, rows, origins)

    def read_epochs(self, epochs: Iterable[Iterable[Ids]], begins: Iterable[int] = ()) -> Epochs:
        """Return the samples of the first epochs, or of a stream's windows at the positions `begins`."""
        dataset = self._feed.dataset
        if not isinstance(dataset, Combined):
            return _read_epochs(self, epochs)
        begins = begins if isinstance(dataset, Mixture) else ()
        windows = {begin: _list_origins(dataset, range(begin, begin + WINDOW_SAMPLES)) for begin in begins}
        return Epochs(self.length, [], False, dataset.sizes, windows)


def _pack_row(item: Any) -> list[Column]:
    return list(map(pack_column, list_values(item)))


def _list_origins(dataset: Combined, indices: Iterable[int]) -> list[Origin]:
    return [dataset.locate(index) for index in indices]


def take_survey(request: ReferenceRequest, parts: Sequence[RankRecording]) -> DataSurvey:
    """Build the program, and read its data as a rank does. Raises Unchecked if that gives other samples."""
    work = request.work
    built, _ = build_program(request)
    program = arrange_data(with_samples(built), shuffle=work.shuffle, batch=work.shard_batch, seed=work.seed)
    feed = Feed(program.dataset, program, work.seed)
    sampling = create_sampling(work, program, feed)
    reader = RowReader(program.dataset, program, work.seed, is_indexed=not is_pipeline(built.dataset))
    batches = {}
    passes = ((record.step, item) for part in parts for record in part.steps for item in record.passes)
    generated = {(step, item.micro_batch): unpack_columns(item.columns) for step, item in passes if item.columns}
    for (step, number), digests in _list_recorded_batches(parts).items():
        ids = sampling.ids(step, number)
        epoch = sampling.epoch_of(step)
        arrays = generated.get((step, number)) or feed.fetch(ids, epoch).arrays
        _require_digests(arrays, digests)
        batches[step, number] = reader.describe(ids, epoch, arrays)
    first_step = min((record.step for part in parts for record in part.steps), default=0)
    begins = {0, max(0, sampling.samples_before(first_step) - WINDOW_SAMPLES // 2)}  # a branch begins with a phase
    epochs = reader.read_epochs((_list_micro_batches(sampling, epoch) for epoch in range(MAX_EPOCHS)), begins)
    survey = DataSurvey(sampling.steps_total(*work.duration), batches, epochs, has_rollouts=bool(generated))
    if built.evaluate is None or program.evaluate is None:
        return survey
    reader = RowReader(program.evaluate.dataset, program, 0, is_indexed=not is_pipeline(built.evaluate.dataset))
    return DataSurvey(survey.steps, batches, epochs, *_survey_evaluation(work, program, reader, parts[0]))


def _list_recorded_batches(parts: Sequence[RankRecording]) -> dict[tuple[int, int], set[int]]:
    """Return the digests that ranks recorded, by step and micro-batch. The first one decides the loss's form."""
    found: dict[tuple[int, int], set[int]] = {(0, 0): set()}
    for record in (record for part in parts for record in part.steps):
        for item in record.passes:
            digests = found.setdefault((record.step, item.micro_batch), set())
            if item.samples is not None:
                digests.add(item.samples)
    return found


def _require_digests(arrays: Sequence[Array], digests: set[int]) -> None:
    if digests - {digest_samples(arrays)}:
        raise Unchecked(Reason.of("conformance_other_samples"))


def _list_micro_batches(sampling: Sampling, epoch: int) -> Iterator[Ids]:
    for step in range(epoch * sampling.steps_per_epoch, (epoch + 1) * sampling.steps_per_epoch):
        yield from (sampling.ids(step, number) for number in range(sampling.occupied(step)))


def _read_epochs(reader: RowReader, epochs: Iterable[Iterable[Ids]]) -> Epochs:
    began = time.process_time()
    found: list[list[Row]] = []
    for epoch, micro_batches in enumerate(epochs):
        rows: list[Row] = []
        for ids in micro_batches:
            rows += reader.digest(ids, epoch)
            seconds = time.process_time() - began
            is_enough = seconds > SAMPLE_SECONDS or len(rows) + sum(map(len, found)) > SAMPLE_ROWS
            is_long = reader.length > MAX_EPOCH_ROWS or seconds / len(rows) * reader.length > MAX_EPOCH_SECONDS
            if is_enough and is_long and epoch == 0:
                return Epochs(reader.length, [rows], is_complete=False)
            if is_enough and epoch >= MIN_EPOCHS:
                return Epochs(reader.length, found, is_complete=True)
        found.append(rows)
    return Epochs(reader.length, found, is_complete=True)


def _survey_evaluation(
    work: Work, program: Program, reader: RowReader, recorded: RankRecording
) -> tuple[Epochs, dict[int, FedBatch]]:
    feed, division = open_evaluation(program, work.shard_batch)
    count = division.count
    # The job's evaluation loop says how many samples of a batch it counts. The step computes nothing.
    step: Any = SimpleNamespace(model=SimpleNamespace(program=program), evaluate=lambda *_: None)
    batches = {}
    for number in select_evaluation_batches(count):
        samples = sum(record.samples for record in evaluate(step, count, work.shard_batch, (number, number + 1)))
        ids = division.list_ids(number)[:samples]
        batches[number] = reader.describe(ids, 0, feed.fetch(ids, 0).arrays if samples else ())
    if recorded.evaluation:
        for number, digest in recorded.evaluation.samples.items():
            _require_digests(unpack_columns(batches[number].columns), {digest})
    starts = range(0, reader.length, work.shard_batch)
    everything = (np.arange(start, min(start + work.shard_batch, reader.length)) for start in starts)
    return reader.read_epochs([everything]), batches
