"""The comparison of data raises no alarm on correct programs, and its statistics find each kind of difference."""

import numpy as np
import pytest

from service.settings import ROOT
from tests.conformance.reference_runs import make_request, run_references
from tests.support.selection.sampling import draw_seeds
from workers.common.local_spec import read_spec
from workers.common.messages.reason import kind_of, kinds_in, walk
from workers.common.storage.folder import FolderStorage
from workers.common.wire.protocol import Layout
from workers.conformance import recordings
from workers.conformance.reference import invariants

CODE = ROOT / "tests" / "programs" / "ordinary"
SMALL = [
    "arrays",
    "folder",
    "folder_with_pil",
    "augmented_split",
    "split_of_shuffled_folder",
    "split_after_map",
    "take_and_skip",
    "two_flips",
    "two_views",
    "one_flip",
    "balanced_sampler",
    "class_sampler",
    "random_subset",
    "zipped",
    "mixup",
    "negatives",
    "pipeline_with_mixup",
    "generator",
    "named_columns",
]


def request_comparison(name, seed, folder):
    """Return the request for a recording without steps, of which only the data can be compared."""
    recording = recordings.locate_recording("local", Layout(), 1)
    recordings.put_rank_recording(FolderStorage(folder), recording, 0, recordings.RankRecording([], []), [])
    spec = read_spec(CODE) | {"params": {"data": name, "optimizer": "adam"}, "seed": seed % 1000}
    return make_request(spec, CODE, folder)


@pytest.fixture(scope="module")
def verdicts(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("data")
    items = (item for item in request.session.items if item.path == request.path and "verdicts" in item.fixturenames)
    cases = {"{name}-{seed}".format_map(item.callspec.params): item.callspec.params for item in items}
    return run_references({key: request_comparison(**case, folder=folder / key) for key, case in cases.items()}, folder)


@pytest.fixture
def verdict(verdicts, name, seed):
    return verdicts[f"{name}-{seed}"]


@pytest.mark.mindspore
@pytest.mark.sample(3)
@pytest.mark.parametrize("name", SMALL)
@draw_seeds()
def test_correct_data_agrees(verdict):
    expected = {"all", "conformance_skipped", "conformance_other_network", "conformance_data_agrees"}
    names = {"conformance_training_set", "conformance_evaluation_set"}
    assert kinds_in(verdict.reason) - names == expected, verdict.text


@pytest.mark.mindspore
@pytest.mark.sample(1)
@pytest.mark.parametrize("name", ["large", "large_pipeline"])
@draw_seeds()
def test_large_data_is_sampled(verdict):
    [sampled] = (x["values"] for x in walk(verdict.text_parts) if x["kind"] == "conformance_data_sampled")
    assert 0 < sampled["count"] < sampled["total"] == 300_000


@pytest.mark.mindspore
@pytest.mark.parametrize("name", ["shared_samples"])
@draw_seeds()
def test_samples_in_both_sets_are_a_warning(verdict):
    [shared] = (x["values"] for x in walk(verdict.text_parts) if x["kind"] == "conformance_shared_samples")
    assert (verdict.outcome != "failed", shared) == (True, {"count": 5, "total": 5})


def draw_run(rng, epochs, *, size=100, chosen=100, rate=0.0, classes=None, offset=0):
    """Return epochs of (sample, label) from a fixed random subset. `rate` is the share of augmented samples."""
    members = rng.choice(size, chosen, replace=False) + offset
    labels = members % 3 if classes is None else rng.choice(3, chosen, p=classes)
    augmented = members + 10**6 * (rng.random((epochs, chosen)) < rate)
    return [list(zip(epoch.tolist(), labels.tolist(), strict=True)) for epoch in augmented]


def find_difference(job, runs):
    found = invariants.compare_variation(job, runs) or invariants.compare_pairing(job, runs)
    return found or invariants.compare_values(job, runs, [0, 1]) or invariants.compare_frequencies(job, runs, [0, 1])


def test_runs_of_one_random_process_never_differ():
    rng = np.random.default_rng(0)
    for _ in range(1500):
        size = int(rng.choice([4, 20, 100]))
        options = {"size": size, "chosen": int(rng.integers(1, size + 1)), "rate": rng.choice([0, 0.01, 0.1, 0.5])}
        runs = [draw_run(rng, 2, **options) for _ in range(rng.choice([2, 4, 12]))]
        assert find_difference(draw_run(rng, rng.choice([2, 8]), **options), runs) is None, options


@pytest.mark.parametrize(
    ("job", "plain", "code"),
    [
        ({}, {"rate": 0.5}, "conformance_fixed_epochs"),
        ({"classes": [1 / 3] * 3}, {}, "conformance_pairing"),
        ({"offset": 30}, {}, "conformance_other_values"),
        ({"classes": [0.9, 0.05, 0.05]}, {"classes": [1 / 3] * 3}, "conformance_frequency"),
    ],
)
def test_each_kind_of_difference_is_named(job, plain, code):
    rng = np.random.default_rng(0)
    sizes = {"size": 1000, "chosen": 1000}
    runs = [draw_run(rng, 2, **sizes, **plain) for _ in range(12)]
    assert kind_of(find_difference(draw_run(rng, 8, **sizes, **job), runs)) == code
