"""A job that resumes from another job's checkpoint trains with its own settings."""

from unittest.mock import patch

import pytest

from service.settings import ROOT
from tests.numerics.training.test_export import slow
from tests.support.messages import has_code, pattern
from tests.support.ranks.runs import train
from workers.common.local_spec import LocalFailed
from workers.common.storage.checkpoints.lineage import branch, seal
from workers.common.storage.checkpoints.verifying import find
from workers.common.storage.folder import FolderStorage
from workers.local import LocalRun

pytestmark = pytest.mark.mindspore
PROGRAM = ROOT / "tests" / "programs" / "hyperparameters"


def resume(source, scratch, ranks=1, **spec):
    """Continue the local run in the folder `source` from step 2."""
    storage = FolderStorage(scratch / "storage")
    original = FolderStorage(source / "storage")
    start = find(original, "local", 2)
    with patch.object(storage, "copy", lambda old, new: storage.put(new, original.read(old))):
        branch(storage, start, "local")
    with patch.object(LocalRun, "below", seal(storage, "local", 1, 0).number):
        ended = train(PROGRAM, ranks, scratch, **spec)
    assert ended.reports[0].restored.step == 2
    return ended


@pytest.mark.parametrize(
    ("execution", "stages", "name", "old", "new"),
    [
        ("eager", 1, "learning_rate", 0.2, 0.05),
        slow("eager", 1, "learning_rate", 0.2, [0.05] * 4),
        slow("blocks", 2, "group_rate", [0.2] * 4, [0.05] * 4),  # a group's scalar rounds differently from a list
        slow("graph", 2, "group_rate", [0.2] * 4, [0.05] * 4),
    ],
)
def test_a_new_rate_gives_the_weights_of_a_schedule_with_both_rates(tmp_path, execution, stages, name, old, new):
    def select(rate):
        return {
            "execution": execution,
            "params": {"optimizer": "Momentum", "learning_rate": 0.1, "momentum": 0.9, name: rate},
        }

    expected = train(PROGRAM, 1, tmp_path / "schedule", **select([0.2, 0.2, 0.05, 0.05])).result
    train(PROGRAM, 1, tmp_path / "source", **select(old))
    resumed = resume(tmp_path / "source", tmp_path / "resumed", stages, layout={"stages": stages}, **select(new))
    assert resumed.result.weights_sha256 == expected.weights_sha256


def test_a_longer_or_shorter_list_of_rates_replaces_the_stored_one(tmp_path):
    def select(rates):
        params = {"optimizer": "AdamW", "learning_rate": rates}
        return {"execution": "eager", "params": params, "environment": {"MUSTER_TRANSFER_MODE": "copied"}}

    rates = [0.2, 0.2, 0.05, 0.01]
    expected = train(PROGRAM, 1, tmp_path / "schedule", **select(rates)).result
    train(PROGRAM, 1, tmp_path / "source", **select([0.2] * 100))
    for length in (70, 200):
        resumed = resume(tmp_path / "source", tmp_path / str(length), **select(rates + [0.0] * (length - 4)))
        assert resumed.result.weights_sha256 == expected.weights_sha256
        applied = [record.value for record in resumed.records if record.name == "learning_rate"]
        assert applied == pytest.approx(rates[2:])
        assert not has_code("\n".join(resumed.reports[0].notes), "schedule_ends_early")
    with pytest.raises(LocalFailed, match=pattern("schedule_exhausted")):
        resume(tmp_path / "source", tmp_path / "exhausted", **select([0.2, 0.2, 0.0, 0.0]))


@pytest.mark.endurance
@pytest.mark.parametrize("execution", ["graph", "eager"])
@pytest.mark.parametrize(
    ("optimizer", "changes"),
    [
        ({"optimizer": "SGD", "momentum": 0.9}, [{"momentum": 0.5}, {"weight_decay": 0.1}]),
        (
            {"optimizer": "AdamW", "learning_rate": [0.1] * 4},
            [{"learning_rate": [0.1, 0.1, 0.1, 0.2]}, {"betas": [0.5, 0.9]}, {"eps": 0.1}, {"weight_decay": 0.5}],
        ),
    ],
)
def test_each_hyperparameter_takes_effect(tmp_path, execution, optimizer, changes):
    source = train(PROGRAM, 1, tmp_path / "source", execution=execution, params=optimizer).result.weights_sha256
    for index, change in enumerate([{}, *changes]):
        ended = resume(tmp_path / "source", tmp_path / str(index), execution=execution, params=optimizer | change)
        assert (ended.result.weights_sha256 == source) == (not change), change


@pytest.mark.endurance
def test_a_dataset_of_another_size_is_refused(tmp_path):
    train(PROGRAM, 1, tmp_path / "source", params={"optimizer": "SGD"})
    with pytest.raises(LocalFailed, match=pattern("resume_other_samples", theirs=16, mine=20)):
        resume(tmp_path / "source", tmp_path / "resumed", params={"optimizer": "SGD", "samples": 20})


@pytest.mark.endurance
def test_a_static_loss_scale_takes_effect(tmp_path):
    params = {"optimizer": "SGD"}
    train(PROGRAM, 1, tmp_path / "source", params=params, precision={"loss_scale": 8})
    ended = resume(tmp_path / "source", tmp_path / "resumed", params=params, precision={"loss_scale": 64})
    assert ended.reports[0].metrics["loss_scale"] == 64


@pytest.mark.endurance
def test_a_rate_that_the_optimizer_changes_is_state(tmp_path):
    params = {"optimizer": "Halving", "learning_rate": 0.2}
    source = train(PROGRAM, 1, tmp_path / "source", params=params).result
    same = resume(tmp_path / "source", tmp_path / "same", params=params)
    assert same.result.weights_sha256 == source.weights_sha256
    assert not has_code("\n".join(same.reports[0].notes), "resume_values_kept")
    with pytest.raises(LocalFailed, match=pattern("resume_trained_setting")):
        resume(tmp_path / "source", tmp_path / "other", params=params | {"learning_rate": 0.1})
