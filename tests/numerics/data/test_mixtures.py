"""A mixture trains the weights of a plain dataset of the same samples, through failures, rescales and a branch."""

from functools import partial
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest

from service.settings import ROOT
from tests.numerics.data.test_samples import _as_in_a_rank  # noqa: F401
from tests.numerics.training.test_regroup import crew
from tests.support.messages import has_code, pattern
from tests.support.ranks.runs import train
from tests.unit.workers.data.test_mixture import mix, open_job, read_numbers
from workers.common.local_spec import LocalFailed, read_spec
from workers.common.messages.reason import kinds_in
from workers.common.storage.checkpoints.lineage import branch, seal
from workers.common.storage.checkpoints.verifying import find
from workers.common.storage.folder import FolderStorage
from workers.data.dataset import as_indexable
from workers.data.naming import name_samples
from workers.local import LocalRun
from workers.numerics.blending import Blend
from workers.numerics.ledger import expected_ledger
from workers.numerics.permutation import Permutation
from workers.numerics.sampling import Sampling
from workers.program import Evaluation

pytestmark = pytest.mark.mindspore
CODE = ROOT / "tests" / "programs" / "mixture"
SPEC = read_spec(CODE)
BATCH = SPEC["shards"] * SPEC["shard_batch"]
SIZES = {"columns": 23, "objects": 10, "pipeline": 14, "late": 9}
TRUNK = {"sources": ["columns", "objects", "pipeline"], "weights": {"columns": 3, "objects": 1, "pipeline": 1}}
BRANCH = TRUNK | {"sources": list(SIZES), "phases": {"12": {"objects": 1, "pipeline": 2, "late": 4}}}
BRANCH_STEPS = 30


def list_samples():
    """Return the source and row of each of the branch's samples."""
    blend = Blend({0: TRUNK["weights"], 12 * BATCH: BRANCH["phases"]["12"]})
    draws = map(blend.locate, range(BRANCH_STEPS * BATCH))
    return [
        [name, Permutation(SIZES[name], SPEC["seed"], name, n // SIZES[name])[n % SIZES[name]]] for name, n in draws
    ]


def resume(source: Path, scratch: Path, ranks: int, **spec):
    """Continue the local run in the folder `source` from step 12, as a job with `start_from` does."""
    storage = FolderStorage(scratch / "storage")
    original = FolderStorage(source / "storage")
    with patch.object(storage, "copy", lambda old, new: storage.put(new, original.read(old))):
        branch(storage, find(original, "local", 12), "local")
    with patch.object(LocalRun, "below", seal(storage, "local", 1, 0).number):
        return train(CODE, ranks, scratch, **spec)


@pytest.fixture(scope="module")
def trunk(tmp_path_factory):
    """The folder and the result of a job that loses one of two ranks, and then gets another."""
    folder = tmp_path_factory.mktemp("trunk")
    spec = {key: value for key, value in SPEC.items() if key != "ranks"}
    with crew(folder, 2, 1, CODE, **spec, epochs=None, pace_ms=50, params=TRUNK) as ranks:
        ranks.until(2)
        ranks.kill(1)
        ranks.parked([0])
        ranks.go([0], givers=[0])
        ranks.go([0, ranks.add()], givers=[0])
        return folder, ranks.result(), ranks.run.ranks[0].report.notes


def test_a_branch_of_a_disturbed_job_has_the_weights_of_a_plain_dataset(trunk, tmp_path):
    folder, result, notes = trunk
    head = find(FolderStorage(folder / "storage"), "local", 24).manifest["head"]
    assert result.ledger == expected_ledger(Sampling(**head["sampling"]), 24)
    assert any(has_code(note, "mixture_plan_samples", name="objects", samples="58", epochs="5.8") for note in notes)
    branched = resume(folder, tmp_path / "branch", 1, steps=BRANCH_STEPS, params=BRANCH, conformance="on")
    plain = train(CODE, 1, tmp_path / "plain", steps=BRANCH_STEPS, shuffle=False, params={"order": list_samples()})
    assert branched.reports[0].restored.step == 12
    assert branched.result.weights_sha256 == plain.result.weights_sha256
    [verdict] = branched.result.conformance
    compared = {"conformance_stream_agrees", "conformance_sources_agree", "conformance_evaluation_agrees"}
    assert verdict.outcome == "passed", verdict.text
    assert kinds_in(verdict.reason) >= compared | {"conformance_source_pipelines"}, verdict.text


def test_a_branch_that_changes_earlier_samples_is_refused(trunk, tmp_path):
    with pytest.raises(LocalFailed, match=pattern("mixture_weights_changed", step="12", begin="11")):
        resume(trunk[0], tmp_path, 1, params=BRANCH | {"phases": {"11": {"late": 1}}})


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("execution", "layout"), [("eager", {"weights": 2}), ("graph", {"stages": 2})], ids=["weights", "stages"]
)
def test_a_bad_document_is_named_and_rolled_back_alike_in_any_layout(tmp_path, execution, layout):
    """The job's length is in epochs, which also decide when `keep_best` evaluates."""
    spec = {"execution": execution, "steps": None, "epochs": 2.5, "keep_best": {"metric": "eval_loss/columns"}}
    spec |= {"on_anomaly": "rollback", "anomaly": {"rollback_steps": 1}, "audit": 0.3}
    spec["params"] = TRUNK | {"weights": {"columns": 8, "objects": 1, "pipeline": 3}, "poisoned": 7}
    alone = train(CODE, 1, tmp_path / "alone", **spec)
    sharded = train(CODE, 2, tmp_path / "sharded", layout=layout, **spec)
    assert sharded.result.weights_sha256 == alone.result.weights_sha256
    for ended in (alone, sharded):
        [event] = {record.name for record in ended.records if record.kind == "anomaly"}
        assert has_code(event, "mixture_sample", name="objects", sample="notes.txt, document 7")
        assert {record.step for record in ended.records if record.name == "eval_loss/columns"} == {4, 8, 10}


def make_pipeline(count, **options):
    import mindspore.dataset as ds

    return ds.NumpySlicesDataset(np.arange(count, dtype=np.int32), ["x"], **options)


def test_a_pipeline_draws_its_rows_for_each_of_its_own_epochs():
    import mindspore.dataset as ds

    sources = {
        "subset": make_pipeline(90, sampler=ds.RandomSampler(num_samples=4)),
        "other": np.full(50, 100, np.int32),
    }
    stream = mix(sources, {"subset": 1, "other": 1}).train
    numbers = [number for number in read_numbers(stream, range(5)) if number < 100]
    assert len({frozenset(numbers[begin : begin + 4]) for begin in range(0, 20, 4)}) == 5
    feed, _ = open_job(stream)
    [[number]] = feed.fetch(np.array([33]), 0).arrays
    assert name_samples(feed, [33], 0, 1) == f"source subset: dataset index {number}"


@pytest.mark.parametrize("is_copied", [False, True])
def test_the_parts_of_a_split_stay_disjoint_in_a_mixture(is_copied):
    training, held_out = make_pipeline(40, shuffle=False).map(partial(np.add, np.int32(0))).split([32, 8])
    if is_copied:
        held_out = np.array([row for (row,) in held_out.create_tuple_iterator(num_epochs=1, output_numpy=True)])
    stream = mix({"a": training}).train
    stream[0]  # `build` may look at a sample before the job has configured the pipeline
    evaluation = Evaluation(as_indexable(held_out))
    trained = set(read_numbers(stream, range(8), evaluate=evaluation))
    evaluated = {int(evaluation.dataset[index]) for index in range(8)}
    assert (len(trained), trained | evaluated) == (32, set(range(40)))
