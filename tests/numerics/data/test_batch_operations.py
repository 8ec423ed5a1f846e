"""A program's pipeline may change whole batches, and a batch's columns need not have one row per sample."""

import numpy as np
import pytest

from service.settings import ROOT
from tests.numerics.data.test_dataset_pipelines import SEED, Job, ds  # noqa: F401
from tests.numerics.data.test_samples import _as_in_a_rank, feed  # noqa: F401
from tests.support.messages import pattern
from tests.support.ranks import runs
from workers.common.errors import ProgramError
from workers.common.messages.reason import kinds_in
from workers.conformance.samples import FedBatch, pack_column
from workers.numerics.sampling import Sampling
from workers.program import Program

pytestmark = pytest.mark.mindspore
TABLES = ROOT / "tests" / "programs" / "tables"


@pytest.fixture
def rows(ds):  # noqa: F811
    images = np.random.default_rng(0).random((10, 4, 4, 3), np.float32)
    return ds.NumpySlicesDataset((images, np.eye(10, dtype=np.float32)), ["image", "label"], shuffle=False)


def test_mindspores_mixup_depends_only_on_the_samples_and_the_epoch(ds, rows):  # noqa: F811
    job = Job(rows.batch(4).map(ds.vision.MixUpBatch(1.0), ["image", "label"]))
    first, later, again = (job.feed.fetch(np.arange(4), epoch).arrays[1] for epoch in (1, 2, 1))
    assert np.array_equal(first, again)
    assert not np.array_equal(first, later)
    assert np.allclose(first.sum(1), 1)
    assert not first[:, 4:].any()


def test_batch_info_counts_the_jobs_micro_batches(rows):
    def number(labels, info):
        return ([[info.get_epoch_num(), info.get_batch_num()]] * len(labels),)

    job = Job(rows.batch(2, per_batch_map=number, input_columns=["label"]))
    sampling = Sampling(10, 3, 4, SEED)
    found = [job.feed.fetch(sampling.ids(1, micro_batch), 1).arrays[1][0].tolist() for micro_batch in range(3)]
    assert found == [[1, 0], [1, 1], [1, 2]]
    assert "note_batch_size" in job.notes


def test_batch_operations_are_refused_together_with_collate(rows):
    with pytest.raises(ProgramError, match=pattern("refused_batch_operations")):
        feed(rows.batch(4).map(np.negative), collate=list)


def test_collate_may_return_time_major_sequences_but_no_empty_first_column():
    sequences = feed([[1, 2], [3, 4], [5, 6]], collate=lambda items: (np.array(items).T,))
    assert sequences.fetch(np.arange(3), 0).arrays[0].shape == (2, 3)
    with pytest.raises(ProgramError, match=pattern("refused_first_column")):
        feed([1, 2], collate=lambda items: (np.zeros(0), np.array(items))).fetch(np.arange(2), 0)


def test_the_conformance_check_runs_deterministic_batch_operations_in_mindspore(rows):
    from workers.conformance.reference.batches import ProgramData, compare_batch

    def compare(function, column):
        source = ProgramData(Program(None, list, rows.project("label").batch(4).map(function)), 0, is_training=True)
        job = FedBatch(0, [0, 1], [pack_column(column)], [[pack_column([1.0])], [pack_column([2.0])]])
        return compare_batch(source, job, source.read(job))

    assert compare(np.ravel, [1.0, 2.0]) is None
    assert compare(np.ravel, [2.0, 1.0]) is not None
    assert compare(lambda batch: batch + np.random.rand(), [[0.0], [0.0]]) is None


@pytest.mark.sample(1)
@pytest.mark.parametrize("execution", ["graph", "eager"])
def test_a_flat_table_is_weighted_by_its_samples(tmp_path, execution):
    from tests.programs.tables.program import RATE, SAMPLES

    tables = np.concatenate(SAMPLES[:4]), np.concatenate(SAMPLES[4:])
    center = 0.0
    for _ in range(2):
        center += RATE * np.average([2 * (table - center).mean() for table in tables], weights=[4, 3])
    loss = np.average([((table - center) ** 2).mean() for table in tables], weights=[4, 3])
    result = runs.train(TABLES, 1, tmp_path, execution=execution).result
    assert result.evaluation == {"eval_loss": pytest.approx(loss, rel=1e-5)}
    [verdict] = result.conformance
    assert verdict.outcome == "passed", verdict.text
    assert "conformance_evaluation_agrees" in kinds_in(verdict.reason), verdict.text
