"""What failed, missing and equal rewards do to the advantages and to the job, and how rewards are stored."""

import json
import tarfile

import numpy as np
import pytest

from service.settings import ROOT
from workers.common.rewards import Scores
from workers.common.storage.artifacts import rollouts as stored
from workers.common.storage.folder import FolderStorage
from workers.numerics.policies import reward_health as health
from workers.numerics.policies.anomalies import History
from workers.recipes.finetune.objectives.advantages import assess_rewards
from workers.recipes.finetune.parsing import read_params

FAILED = "failed"
SIGNAL = np.ones(1)


def create_scores(*rows):
    lost = [(row, column) for row, values in enumerate(rows) for column, each in enumerate(values) if each == FAILED]
    rewards = [[None if each == FAILED else each for each in row] for row in rows]
    return Scores(rewards, len(lost), "why" if lost else "", lost=lost)


def tabulate(*rows, weights=(1, 1)):
    return health.tabulate_rewards([create_scores(*rows[:1]), create_scores(*rows[1:])], weights)


@pytest.mark.parametrize(
    ("last", "weights", "expected"),
    [
        (FAILED, (1, 1), [1, -1, 0]),
        (FAILED, (1, -1), [-1, 1, 0]),
        (FAILED, (1, 0), [-1, -1, 2]),
        (None, (1, 1), [-1, -3, 4]),
    ],
)
def test_a_failure_leaves_its_group_and_none_adds_zero(last, weights, expected):
    options = {"objective": "grpo", "reward": ["format", "exact"], "reward_weights": [*map(str, weights)]}
    params = read_params({"model": "m", "data": "d", "group_size": 3, "scale_rewards": "none"} | options)
    table = tabulate([0, -2], [0, -4], [3, last], weights=weights)
    assert assess_rewards(table.mask_dropped(), params)[0].tolist() == expected
    assert health.list_winning_nones(table, 3) == ([1] if last is None else [])


def test_none_wins_neither_among_bonuses_nor_for_a_whole_group_nor_alone():
    table = tabulate([1, 1], [1, None], [1, None], [1, None], [-1, -1], [None, None])
    assert health.list_winning_nones(table, 2) == []


@pytest.mark.parametrize(
    ("failures", "warned", "failed"),
    [
        ([20] * 30, 1, 5),
        ([12] * 30, 2, 9),
        ([20, 0] * 15, 1, 9),
        ([20] * 4 + [0] * 20 + [20] * 4, 1, None),
        ([5] * 30, 4, None),
        ([1] * 30, None, None),
        ([12] * 3, 1, 3),
        ([19] * 5 + [5] * 20, 2, None),
    ],
)
def test_a_job_that_loses_many_of_its_20_rewards_per_step_warns_and_then_fails(failures, warned, failed):
    history = health.RewardHistory()
    first_steps = {}
    for step, count in enumerate(failures, 1):
        table = tabulate(*([1, FAILED if row < count else 1] for row in range(20)))
        history = health.add_rewards(history, table, SIGNAL)
        for limit in (health.MANY_DROPPED, health.MAX_DROPPED):
            if health.describe_dropped(history, table, len(failures), limit):
                first_steps.setdefault(limit, step)
    assert (first_steps.get(health.MANY_DROPPED), first_steps.get(health.MAX_DROPPED)) == (warned, failed)


def test_a_function_is_unscored_after_five_steps_with_only_none():
    history = health.RewardHistory()
    found = []
    for value in [None] * 4 + [1] + [None] * 5:
        history = health.add_rewards(history, tabulate([FAILED, None], [FAILED, value]), SIGNAL)
        found.append(health.list_unscored(history, 100))
    assert found == [[]] * 9 + [[1]]


@pytest.mark.parametrize("has_learned", [False, True])
def test_a_resumed_job_inherits_the_signal(has_learned):
    table = tabulate([1, 1], [1, 1])
    history = health.add_rewards(health.RewardHistory(), table, SIGNAL * has_learned)
    history = health.add_rewards(History(rewards=history).start_job(1).rewards, table, SIGNAL * 0)
    assert health.has_no_signal(history, 2, 1, steps_total=2) != has_learned
    assert not health.has_no_signal(history, 2, 1, steps_total=3)


def test_the_first_scores_of_a_step_count_and_serve_only_the_same_tokens(tmp_path):
    storage = FolderStorage(tmp_path)
    names = ["train-0-a", "train-1-b"]
    first, second = (dict.fromkeys(names, stored.RewardRecord(create_scores([each]), "")) for each in (FAILED, 2))
    key = stored.locate_rewards("j", 1, stored.name_records("train", names))
    assert stored.put_records(storage, key, first) == stored.put_records(storage, key, second) == first
    others = ["train-0-a", "train-1-c"]
    assert stored.name_records("train", others) not in key
    assert stored.find_scores(storage, "j", 1, "train", others) == {"train-0-a": create_scores([FAILED])}


def test_the_rewards_of_release_0_5_are_readable(tmp_path):
    with tarfile.open(ROOT / "tests/migrations/8a857128/paused/storage.tar.xz") as archive:
        for member in (each for each in archive if "/rewards/" in each.name and each.isfile()):
            FolderStorage(tmp_path).put(member.name.removeprefix("storage/"), archive.extractfile(member).read())
    files = sorted(tmp_path.glob("jobs/*/rewards/*1/*.json"))
    found = stored.find_scores(FolderStorage(tmp_path), files[0].parents[2].name, 1, "train", [x.stem for x in files])
    assert [each.rewards for each in found.values()] == [json.loads(x.read_text())["scores"]["rewards"] for x in files]
