"""Plain iteration of the user's datasets, and its comparison with the job's epochs."""

import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any

import mindspore.dataset as ds

from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.common.wire.protocol import Work
from workers.conformance.reference import invariants, pipelines
from workers.conformance.reference.batches import Indexed, ProgramData
from workers.conformance.reference.findings import Finding
from workers.conformance.reference.invariants import Epoch, Run
from workers.conformance.reference.mixtures import compare_sources
from workers.conformance.samples import DataSurvey, Epochs, FedBatch, Row, digest_row, unpack_columns
from workers.data.seeding import seed_sample
from workers.numerics.state import Array

MIN_RUNS = 2
MAX_RUNS = 12
"""The number of seeds with which a pipeline is iterated."""
SAMPLE_SECONDS = 1.5
SAMPLE_ROWS = 50_000
"""After SAMPLE_SECONDS of CPU time or this many rows of a dataset, only the first MIN_RUNS runs are completed."""


@dataclass(frozen=True, slots=True)
class Reading:
    """A dataset as the job and as plain MindSpore read it."""

    source: ProgramData
    job: Epochs
    runs: Sequence[Run]
    """The runs of a pipeline, or one epoch of another dataset."""
    length: int | None
    """The number of samples in each plain epoch, if it is known and constant."""
    is_complete: bool

    @property
    def rows(self) -> Run:
        """The contents of the samples that the job reads."""
        return self.job.rows if self.source.indexed is None else self.runs[0]


def compare_epochs(work: Work, sources: Sequence[ProgramData], survey: DataSurvey, *, drops_remainder: bool) -> Finding:
    """Compare the training set, the evaluation set if `sources` has one, and their overlap."""
    seeks_overlap = len(sources) > 1 and not any(source.is_unsearchable for source in sources)
    drops_remainder |= pipelines.find_dropped_multiple(sources[0].dataset) > 1
    held_out = sources[1].dataset if len(sources) > 1 else None
    jobs = [survey.training] if survey.evaluation is None else [survey.training, survey.evaluation]
    first_batches = survey.batches[0, 0], survey.evaluation_batches.get(0)
    readings = []
    notes = []
    for source, job, batch in zip(sources, jobs, first_batches, strict=False):
        is_training = source is sources[0]
        if source.sources:
            finding = compare_sources(work, source, job)
        else:
            readings.append(_read(source, job, work.seed, epochs=2 if is_training else 1, needs_rows=seeks_overlap))
            multiple = work.shard_batch if is_training and drops_remainder else 1
            finding = _compare_reading(readings[-1], batch, held_out, multiple, is_training=is_training)
        if finding.note is None:
            return finding
        notes.append(finding.note)
    if seeks_overlap and len(readings) > 1:
        return _compare_overlap(readings[0], readings[1], notes)
    return Finding(note=Reason.all([*notes, Reason.of("conformance_overlap_unchecked")] if len(jobs) > 1 else notes))


def _compare_reading(
    reading: Reading, batch: FedBatch | None, held_out: Any, multiple: int, *, is_training: bool
) -> Finding:
    """Compare a dataset that the job reads in epochs. `batch` is the job's first."""
    difference = _compare_length(reading, is_training=is_training) or _compare_use(reading, multiple)
    if not difference and batch is not None and batch.rows:
        difference = _compare_rows(reading, unpack_columns(batch.rows[0]), held_out)
    if difference:
        return Finding(Reason.of(Code.CONFORMANCE_DATA, dataset=reading.source.name, difference=difference))
    return Finding(note=_describe_extent(reading))


def _compare_length(reading: Reading, *, is_training: bool) -> Reason | None:
    """Compare the size of an epoch. An evaluation keeps the `drop_remainder` of its own pipeline."""
    own = reading.job.length
    length = reading.length
    multiple = 1 if is_training else pipelines.find_dropped_multiple(reading.source.dataset)
    if length is None:
        seen = min(len(epoch) for run in reading.runs for epoch in run)
        is_short = own < seen - seen % multiple and not reading.is_complete
        return Reason.of("conformance_size", job=own, plain=f"{seen}+") if is_short else None
    expected = (length - length % multiple) or length  # an evaluation is never left empty
    return None if own == expected else Reason.of("conformance_size", job=own, plain=expected)


def _compare_use(reading: Reading, multiple: int) -> Reason | None:
    """Return a difference unless each epoch uses each sample once, apart from a dropped remainder."""
    job = reading.job
    for epoch in job.rows:
        count = len(epoch) if reading.source.indexed is None else len(set(epoch))
        expected = job.length - job.length % multiple if job.is_complete else len(epoch)
        if not count == len(epoch) == expected:
            return Reason.of("conformance_size", job=count, plain=expected)
    return None


def _compare_rows(reading: Reading, example: Sequence[Array], held_out: Any) -> Reason | None:
    """Compare a pipeline's rows, as far as its structure determines them. `example` is one of them."""
    job = reading.job.rows
    runs = reading.runs
    dataset = reading.source.dataset
    own = len(job[0][0])
    plain = len(runs[0][0][0])
    if own != plain:
        return Reason.of("conformance_row_columns", job=own, plain=plain)
    if not reading.is_complete:
        return None
    if not pipelines.is_fixed_part(dataset, held_out):
        difference = invariants.compare_variation(job, runs)
        if difference:
            return difference
    if pipelines.has_arbitrary_members(dataset):
        return None
    difference = None if pipelines.has_independent_draws(dataset) else invariants.compare_pairing(job, runs)
    # MindSpore's operators share their random numbers, and round differently on single samples.
    labels = [number for number, column in enumerate(example) if column.size == 1 and column.dtype.kind != "f"]
    columns = labels if pipelines.has_builtin_operators(dataset) else range(own)
    difference = difference or invariants.compare_values(job, runs, columns)
    return difference or invariants.compare_frequencies(job, runs, columns)


def _compare_overlap(training: Reading, evaluation: Reading, notes: Sequence[Reason]) -> Finding:
    held_out = evaluation.rows[0]
    are_pipelines = training.source.indexed is None and evaluation.source.indexed is None
    if are_pipelines and training.is_complete and evaluation.is_complete:
        runs = list(zip(training.runs, evaluation.runs, strict=False))
        if difference := invariants.compare_overlap(training.rows, held_out, runs):
            return Finding(difference)
    if count := invariants.count_shared_rows(training.rows, held_out):
        notes = [*notes, Reason.of("conformance_shared_samples", count=count, total=len(set(held_out)))]
    return Finding(note=Reason.all(notes))


def _describe_extent(reading: Reading) -> Reason:
    name = reading.source.name
    job = reading.job
    if reading.is_complete:
        return Reason.of("conformance_data_agrees", dataset=name, total=job.length)
    count = min(len(rows[0]) for rows in (job.rows, reading.rows) if rows[0])
    return Reason.of("conformance_data_sampled", dataset=name, count=count, total=job.length)


def _read(source: ProgramData, job: Epochs, seed: int, *, epochs: int, needs_rows: bool) -> Reading:
    if source.indexed is not None:
        length = len(source.indexed)
        rows = _sample(_index_rows(source.indexed)) if needs_rows else []
        is_complete = job.is_complete and (len(rows) == length or not needs_rows)
        return Reading(source, job, [[rows]], length, is_complete)
    pipeline = pipelines.prepare(source.dataset)
    if not job.is_complete:
        return Reading(source, job, [[_sample(next(_iterate(pipeline, seed, 1)))]], None, is_complete=False)
    runs = _run_pipeline(pipeline, seed, epochs, job.length)
    lengths = {len(epoch) for run in runs for epoch in run}
    if min(lengths) > 2 * job.length:
        return Reading(source, job, runs, None, is_complete=False)
    return Reading(source, job, runs, lengths.pop() if len(lengths) == 1 else None, is_complete=True)


def _run_pipeline(pipeline: Any, seed: int, epochs: int, length: int) -> list[Run]:
    """Iterate with several seeds. An epoch is cut off once it has more than twice the job's `length`."""
    began = time.process_time()
    runs: list[Run] = []
    for number in range(MAX_RUNS):
        run: list[Epoch] = []
        for rows in _iterate(pipeline, seed + number, epochs):
            run.append(list(islice(rows, 2 * length + 1)))
            if len(run[-1]) > 2 * length:
                return [run[-1:]]
        runs.append(run)
        is_enough = time.process_time() - began > SAMPLE_SECONDS or len(runs) * epochs * length > SAMPLE_ROWS
        if is_enough and len(runs) >= MIN_RUNS:
            break
    return runs


def _iterate(pipeline: Any, seed: int, epochs: int) -> Iterator[Iterator[Row]]:
    """Yield the epochs of one MindSpore iterator. The parts of a split() agree if their seeds do."""
    ds.config.set_seed(seed % (1 << 31))
    iterator = pipeline.create_tuple_iterator(num_epochs=epochs, output_numpy=True)
    for _ in range(epochs):
        yield map(digest_row, iterator)


def _index_rows(dataset: Indexed) -> Iterator[Row]:
    for index in range(len(dataset)):
        seed_sample(0)  # equal samples get equal augmentation
        yield digest_row(dataset[index])


def _sample(rows: Iterator[Row]) -> list[Row]:
    began = time.process_time()
    found = []
    for row in islice(rows, SAMPLE_ROWS):
        found.append(row)
        if time.process_time() - began > SAMPLE_SECONDS:
            break
    return found
