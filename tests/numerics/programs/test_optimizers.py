"""In every layout, an optimizer computes what it does in plain MindSpore, or the layout is refused."""

import importlib
import multiprocessing
import os
import re
from concurrent.futures import ProcessPoolExecutor

import pytest

from service.planning.layouts import choices
from service.settings import ROOT
from tests.support.ranks.runs import train
from workers.common.collector import freeze_imports
from workers.common.messages.reason import kinds_in

pytestmark = [pytest.mark.mindspore]
FOLDER = ROOT / "tests" / "programs" / "optimizers"
ZERO = {"optimizer": 2}
STAGES = {"stages": 2}
TENSOR = {"tensor": 2}
COUPLED = "depends on .* clip_norm="
WHOLE_TENSOR = "needs the whole tensor"
POSITIONAL = "not by position"


def full(*values):
    return pytest.param(*values, marks=pytest.mark.endurance)


def sampled(*values):
    """CI runs one of the cases that have the same last value, which is the reason for a refusal."""
    return pytest.param(*values, marks=pytest.mark.sample(1, group=f"optimizers: {values[-1]}"))


def call_check(name, *arguments):
    with freeze_imports():  # also speeds up the collection that MindSpore runs before each compilation
        modules = [
            importlib.import_module(f"tests.numerics.programs.{prefix}optimizer_check") for prefix in ("", "eager_")
        ]
    return next(getattr(module, name) for module in modules if hasattr(module, name))(*arguments)


@pytest.fixture(scope="module")
def check(tmp_path_factory):
    """Call a function of optimizer_check.py or eager_optimizer_check.py in one shared MindSpore process."""
    context = multiprocessing.get_context("spawn")
    scratch = tmp_path_factory.mktemp("optimizers")
    with ProcessPoolExecutor(1, context, os.chdir, (scratch,)) as pool:
        yield lambda *arguments: pool.submit(call_check, *arguments).result()


def assert_matches_one_rank(check, params, layout):
    alone = check("compare_updates", params, {})
    assert isinstance(alone, dict), (params, alone)
    assert not layout or check("compare_updates", params, layout) == alone, params


@pytest.mark.parametrize(
    ("optimizer", "network", "layout"),
    [
        ("groups", "plain", STAGES),
        ("layerwise", "sums", TENSOR),
        ("size", "plain", ZERO),
        ("last two", "plain", {"optimizer": 3}),
        ("closure", "sliced", TENSOR),
        full("decay", "sliced", TENSOR),
        full("adamw", "sliced", TENSOR),
        full("Warmup", "sliced", TENSOR),
        ("mask", "plain", ZERO),
        ("GroupsInside", "plain", ZERO),
        full("Composite", "plain", {"stages": 3}),
        ("Trust", "sliced", {}),
        full("Trust", "sliced", STAGES | ZERO),
        full("Trust", "sums", TENSOR),
        full("adafactor", "sliced", ZERO),
        full("FanIn", "sliced", STAGES),
        full("Position", "sliced", {}),
        full("Loop", "sliced", {}),
        full("LateClip", "sliced", {}),
        full("SharedState", "sliced", {}),
        full("closure", "sums", TENSOR | STAGES),
        full("layerwise", "sliced", TENSOR | STAGES | ZERO),
    ],
    ids=str,
)
@pytest.mark.sample(2)
def test_updates_match_plain_mindspore_and_one_rank(check, optimizer, network, layout):
    assert_matches_one_rank(check, {"optimizer": optimizer, "network": network}, layout)


@pytest.mark.parametrize(
    ("optimizer", "network", "layout", "reason"),
    [
        sampled("Clip", "plain", {"optimizer": 6}, COUPLED),  # one parameter per rank
        ("Clip", "sums", TENSOR, COUPLED),
        sampled("LateClip", "plain", STAGES, COUPLED),
        sampled("SkipSpikes", "plain", ZERO, COUPLED),
        sampled("SharedState", "plain", ZERO, COUPLED),
        sampled("InPlace", "plain", ZERO, COUPLED),
        sampled("Trust", "sliced", TENSOR, WHOLE_TENSOR),
        sampled("FanIn", "sliced", TENSOR, WHOLE_TENSOR),
        ("Position", "plain", STAGES, POSITIONAL),
        ("Loop", "plain", ZERO, "a loop whose condition is a tensor"),
        full("Clip", "sliced", TENSOR, COUPLED),
        full("Position", "sliced", TENSOR, WHOLE_TENSOR),
        full("adafactor", "sliced", TENSOR, WHOLE_TENSOR),
    ],
    ids=str,
)
def test_layout_that_would_change_the_weights_is_refused(check, optimizer, network, layout, reason):
    refusal = check("compare_updates", {"optimizer": optimizer, "network": network}, layout)
    ((field, degree),) = layout.items()
    assert re.search(f"layout.{field}={degree}: .*{reason}", str(refusal))
    assert kinds_in(refusal) > {"heard_optimizer_layout"}, "the message and its reason are translated"


@pytest.mark.sample(1)
@pytest.mark.parametrize(("optimizer", "prefix"), [("adam", "moment1"), ("Clip", "moment")])
def test_sliced_state_keeps_its_checkpoint_names(check, optimizer, prefix):
    state = check("compare_updates", {"optimizer": optimizer, "network": "sliced"}, {})
    assert {"0.weight.0", f"optimizer/{prefix}.0.weight.0", f"optimizer/{prefix}.2.bias"} <= set(state)


@pytest.mark.parametrize(("optimizer", "was_correct"), [("by_depth", True), full("Clip", True), ("Trust", False)])
def test_state_of_the_previous_release_is_restored(check, optimizer, was_correct):
    loss, released = check("resume_released", optimizer)
    assert (loss == pytest.approx(released, rel=1e-6)) == was_correct


@pytest.mark.parametrize("has_groups", [False, True])
@pytest.mark.parametrize("is_eager", [False, True])
def test_adamw_matches_a_float64_reference(check, is_eager, has_groups):
    check("compare_adamw", is_eager, has_groups)


def test_adamw_rejects_invalid_arguments(check):
    assert check("refuse_adamw", "float32", {"betas": (0.9, 1.0)}) == {"adamw_betas"}
    assert check("refuse_adamw", "float32", {"betas": 0.9}) == {"adamw_betas"}
    assert check("refuse_adamw", "float32", {"eps": "1e-8"}) == {"adamw_eps"}
    assert check("refuse_adamw", "float16", {}) == {"adamw_dtype"}


@pytest.mark.endurance
def test_no_stock_optimizer_is_refused(check):
    for name in check("list_stock_optimizers"):
        layout = ZERO if name.startswith("AdaFactor") else TENSOR
        assert_matches_one_rank(check, {"optimizer": name, "network": "sliced"}, layout)


@pytest.mark.parametrize(
    ("params", "layouts"),
    [
        ({"optimizer": "Clip"}, {(1, 1, 1)}),
        full({"optimizer": "Trust", "network": "sliced", "trains": "^0"}, {(1, 1, 1), (1, 2, 1), (1, 1, 2)}),
        full({"optimizer": "Position"}, {(1, 1, 1)}),
    ],
    ids=str,
)
def test_planner_lists_only_supported_layouts(check, params, layouts):
    assert {(each.tensor, each.stages, each.optimizer) for each in choices(check("profile", params), 2)} == layouts


@pytest.mark.parametrize(
    ("optimizer", "network", "trains", "ranks", "layout"),
    [
        ("adam", "batchnorm", "^2", 3, {"stages": 3}),
        ("adam", "sums", r"^0\.0", 2, TENSOR),
        full("adam", "plain", "^0", 6, {"stages": 3}),
        full("adam", "plain", "^4", 4, STAGES | ZERO),
        full("adam", "sums", r"^0\.1|^2\.0", 4, TENSOR | STAGES),
        full("last two", "sums", "", 4, TENSOR | STAGES),
        full("adam", "sliced", "^4", 4, TENSOR | STAGES),
        full("groups", "plain", "", 2, STAGES),
        full("Trust", "sliced", "", 2, ZERO),
    ],
    ids=str,
)
def test_training_with_frozen_layers_or_groups(check, optimizer, network, trains, ranks, layout, tmp_path):
    params = {"optimizer": optimizer, "network": network, "trains": trains}
    alone = train(FOLDER, 1, tmp_path / "alone", params=params)
    sharded = train(FOLDER, ranks, tmp_path / "sharded", params=params, layout=layout)
    assert sharded.result.weights_sha256 == alone.result.weights_sha256
    if network != "batchnorm":  # its statistics are per micro-batch
        losses = [record.value for record in alone.records if record.name == "loss"]
        assert losses == pytest.approx(check("train_plain", params, alone.result.steps), rel=1e-4)


@pytest.mark.parametrize("optimizer", ["AdamW", "decay", "layerwise", "closure", "LearningRateSchedule of your own"])
@pytest.mark.sample(1)
def test_eager_stock_optimizer_is_sharded_without_compilation(check, optimizer):
    assert not check("compare_stages", optimizer, 3)


def test_eager_stock_optimizers_keep_all_state_in_place(check):
    assert [name for name in check("list_stock_optimizers") if check("find_refusal", name, 1)] == []


def test_the_update_of_a_one_step_job_is_timed(check):
    assert check("time_optimizer", "one rate") > 0


@pytest.mark.endurance
def test_eager_stock_optimizers_match_compiled_ones(check):
    assert [name for name in check("list_stock_optimizers") if check("compare_stages", name, 2)] == []


@pytest.mark.parametrize(
    ("optimizer", "stages", "reference"),
    [
        ("Anchored", 2, None),
        ("TorchStyle", 2, "Base"),
        ("Uncompilable", 1, "Base"),
        ("Pruned", 1, None),
        ("Clip", 1, None),
        full("InPlace", 1, None),
        full("mask", 2, None),
        full("GroupsInside", 2, None),
        full("Composite", 3, None),
    ],
)
@pytest.mark.sample(2)
def test_eager_user_optimizer_matches_compiled_mindspore(check, optimizer, stages, reference):
    assert check("compare_stages", optimizer, stages, reference) == (stages > 1)


@pytest.mark.parametrize(
    ("optimizer", "stages", "code"),
    [
        sampled("LateClip", 2, "heard_optimizer_coupled"),
        sampled("rate from weight", 2, "heard_optimizer_coupled"),
        ("flags", 2, "heard_optimizer_positional"),
        ("Uncompilable", 2, "heard_optimizer_untraceable"),
        ("Pruned", 2, "optimizer_reads_values"),
        ("Entropy", 1, "refused_update"),
        ("replaced", 1, "optimizer_not_in_place"),
        ("numpy", 1, "refused_update"),
        ("operator", 1, "refused_random"),
        *[(name, 1, "optimizer_hidden_state") for name in ("counter", "global", "listed", "tensor", "generator")],
    ],
)
def test_eager_optimizer_that_is_not_reproducible_is_refused(check, optimizer, stages, code):
    assert code in check("find_refusal", optimizer, stages)


@pytest.mark.parametrize("optimizer", ["AdamW", "Adam", "AdaMax", "SGD, momentum, dampening", full("Anchored")])
def test_eager_layout_change_shares_the_state_that_stays(check, optimizer):
    check("change_layout", optimizer)


@pytest.mark.parametrize(
    ("optimizer", "decay", "tensors"), [("AdamW", 0.9, 3), ("SGD", None, 2), ("Anchored", None, 3)]
)
@pytest.mark.sample(1)
def test_eager_optimizer_allocates_no_remote_state(check, optimizer, decay, tensors):
    megabytes, state_per_byte = check("measure_memory", optimizer, decay)
    assert megabytes < 150
    assert state_per_byte == {tensors}


@pytest.mark.parametrize(
    ("optimizer", "network", "ranks", "fields"),
    [
        ("adamw", "tied", 4, {"layout": STAGES | ZERO}),
        full("all but the first", "plain", 2, {"layout": STAGES}),
        full("Trust", "sums", 2, {"layout": TENSOR}),
    ],
    ids=str,
)
def test_eager_training_matches_one_rank(check, optimizer, network, ranks, fields, tmp_path):
    params = {"optimizer": optimizer, "network": network, "trains": ""}
    alone = train(FOLDER, 1, tmp_path / "alone", execution="eager", params=params)
    assert train(FOLDER, ranks, tmp_path / "sharded", execution="eager", params=params, **fields).result == alone.result
    if network != "tied":  # its initial weights depend on the execution mode
        losses = [record.value for record in alone.records if record.name == "loss"]
        assert losses == pytest.approx(check("train_plain", params, alone.result.steps), rel=1e-4)


def test_eager_gradient_hook_need_not_compile(tmp_path):
    def train_with(ranks, noise):
        params = {"optimizer": "adamw", "network": "plain", "trains": "", "noise": noise}
        return train(FOLDER, ranks, tmp_path / f"{ranks}{noise}", execution="eager", params=params).result

    assert train_with(1, False) != train_with(1, True) == train_with(2, True)
