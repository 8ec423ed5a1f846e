"""Programs that pass the startup probe and break reproducibility later are refused, corrected or warned about."""

import json

import pytest

from service.settings import ROOT
from tests.support.messages import pattern
from tests.support.ranks.forked import run_module
from tests.support.ranks.runs import list_selected, train
from workers.local import LocalFailed

pytestmark = pytest.mark.mindspore
FOLDER = ROOT / "tests" / "programs" / "assumptions"
REPORTED = {
    "RunningMaximum": ("[refused_forward_changes]", " largest"),
    "ClampedWeight": ("[refused_forward_changes]", " gain"),
    "RandomInBranch": ("[refused_random", "StandardLaplace"),
    "RandomForOneShape": ("[refused_random", "StandardLaplace"),
    "Curriculum": ("[heard_samples_changed]",),
    "CallCounter": ("[heard_python_state]", " calls", "[note_explicit_graph]"),
}
REPRODUCIBLE = ["Clean", "NoiseForEachShape"]


@pytest.fixture(scope="module")
def outcomes(request, tmp_path_factory):
    cases = list_selected(request, "outcomes")
    folder = tmp_path_factory.mktemp("assumptions")
    return json.loads(run_module("tests.numerics.training.resume_in_process", FOLDER, *cases, folder=folder))


@pytest.mark.parametrize(
    "case", [pytest.param(case, marks=pytest.mark.sample(1, group=texts[0])) for case, texts in REPORTED.items()]
)
def test_a_violation_is_reported_with_its_cause(case, outcomes):
    assert all(expected in outcomes[case] for expected in REPORTED[case]), outcomes[case]


@pytest.mark.parametrize("case", REPRODUCIBLE)
def test_a_resumed_run_matches_the_undisturbed_one(case, outcomes):
    assert outcomes[case] == "equal"


def test_numpy_noise_in_construct_is_refused_in_a_pipeline(tmp_path):
    with pytest.raises(LocalFailed, match="into a constant"):
        train(FOLDER, 2, tmp_path, params={"case": "NumpyNoise"}, layout={"stages": 2})


@pytest.mark.sample(1)
@pytest.mark.parametrize("execution", ["graph", "eager"])
def test_a_rarely_used_generator_of_the_dataset_is_refused(execution, tmp_path):
    """A rank freezes its objects at startup, which must not hide the generator from the monitor."""
    fields = {"program": "own_generator:build", "shards": 2, "shard_batch": 4, "steps": 50}
    with pytest.raises(LocalFailed, match=pattern("refused_reread")):
        train(FOLDER, 1, tmp_path, execution=execution, **fields)


@pytest.mark.parametrize(
    "kind", ["scale", *(pytest.param(kind, marks=pytest.mark.endurance) for kind in ("sum", "cast"))]
)
def test_the_compiler_combines_no_operators_across_a_possible_stage_boundary(kind, tmp_path):
    folder = FOLDER.with_name("boundaries")
    one, two = (train(folder, n, tmp_path / str(n), params={"kind": kind}, layout={"stages": n}) for n in (1, 2))
    assert one.result.weights_sha256 == two.result.weights_sha256
