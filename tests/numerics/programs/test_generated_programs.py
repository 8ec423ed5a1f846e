"""Whole programs train to the weights and the evaluation of a plain MindSpore loop that shares no code with Muster.

The programs are seeded combinations of the loss's form, remainders, precision, optimizer, modes and evaluation.
"""

import os
import pickle
import random
import re
import subprocess
import sys

import numpy as np
import pytest

from service.settings import ROOT
from tests.support.messages import pattern
from tests.support.ranks.forked import run_module
from tests.support.ranks.runs import list_selected, train

pytestmark = [pytest.mark.mindspore, pytest.mark.slow]
CODE = ROOT / "tests" / "programs" / "generated"
DRAWS = 100
DRAWS_IN_CI = 4
FIXED = {"compute": "fp16", "loss_scale": 1024}
DYNAMIC = {"compute": "fp16"}
METRICS = "with_accuracy", "with_percent", "with_hits"
FORMS = "mean", "with_logits", "with_squeezed_logits", "with_two_outputs", *METRICS, "counted", "weighted", "tokens"
BATCH_STATISTICS = "untouched", "left over"
DEFAULTS = {
    "number": 0,
    "execution": "graph",
    "precision": {},
    "steps": 6,
    "shards": 2,
    "micro_batch": 4,
    "samples": 16,
    "held_out": 5,
    "drop_remainder": False,
    "form": "mean",
    "enclosed": False,
    "modes": "no norm",
    "optimizer": "sgd",
    "clip_norm": None,
    "evaluation": "none",
    "sparse": False,
}
TRAINED = {
    "fixed scale": {"precision": FIXED, "micro_batch": 256, "samples": 512},
    "fixed scale of tokens": {"precision": FIXED, "form": "tokens", "execution": "blocks"},
    "optimizer's scale": {
        "precision": {"compute": "fp16", "loss_scale": 1},
        "form": "tokens",
        "optimizer": "scaled",
        "execution": "eager",
    },
    "last logit": {"form": "with_logits", "enclosed": True, "samples": 17, "evaluation": "loss"},
    "single logit": {"form": "with_squeezed_logits", "micro_batch": 1, "execution": "blocks"},
    "negative logit": {"form": "with_logits", "micro_batch": 1, "samples": 1, "shards": 1, "number": 882138949},
    "accuracy": {"form": "with_accuracy", "modes": "untouched"},
    "hits": {"form": "with_hits", "execution": "eager"},
    "adapter": {"modes": "adapter", "execution": "eager"},
    "bare adapter": {"modes": "bare adapter", "execution": "eager"},
    "left over": {"modes": "left over", "execution": "eager"},
    "lazy": {"sparse": True, "optimizer": "lazy"},
    "lazy in blocks": {"sparse": True, "optimizer": "use_lazy", "execution": "blocks"},
    "halved rate": {"optimizer": "halved", "execution": "eager"},
    "schedule in place": {"optimizer": "scheduled", "execution": "eager"},
    "unreached single sample": {"modes": "untouched", "samples": 17, "steps": 2, "execution": "eager"},
}
NAMED_METRICS = {"size": "size", "output_tokens": "tokens", "excess": "excess"}
UNEVEN = {"samples": 9, "shards": 3, "steps": 3, "evaluation": "loss"}
"""Each step has micro-batches of 4, 4 and 1 samples. The logits of the last have one element."""
SKIPS = {"enclosed": True, "skips": True}
REPORTING = {
    "dict in a graph": UNEVEN | SKIPS | {"form": "named", "reports": NAMED_METRICS},
    "dict in blocks": UNEVEN | {"form": "named", "reports": NAMED_METRICS, "execution": "blocks"},
    "terms": UNEVEN | SKIPS | {"form": "with_terms", "reports": {"output_1": 1, "output_3": 3}, "execution": "eager"},
    "second loss": UNEVEN | {"form": "with_second_loss", "reports": {"output_1": 1}, "execution": "eager"},
    "logit": UNEVEN | SKIPS | {"form": "with_logits", "reports": {}, "execution": "eager", "evaluation": "sums"},
    "weight": UNEVEN | {"form": "counted", "reports": {}, "execution": "eager"},
    "hits": TRAINED["hits"] | {"reports": {"output_1": 1}},
}
REFUSED = {
    "last sample": ({"modes": "untouched", "samples": 17}, "refused_norm_remainder"),
    "single sample": ({"modes": "untouched", "micro_batch": 1, "execution": "eager"}, "refused_norm_single"),
    "sum and accuracy": ({"form": "summed_with_accuracy", "execution": "eager"}, "refused_loss_pair"),
    "two sums": ({"form": "summed_with_second_loss", "execution": "eager"}, "refused_two_losses"),
    "sum, count and accuracy": ({"form": "counted_with_accuracy", "execution": "eager"}, "refused_values"),
}
NOTED = {
    "accuracy": "note_loss_metric",
    "hits": "note_loss_metric",
    "terms": "note_loss_terms",
    "second loss": "note_loss_terms",
    "sum in a dict": "heard_note_sum",
    "adapter": "heard_note_modes",
    "left over": "note_training_mode",
    "compiled rate": "note_rate_in_place",
}
CORRECTED = {
    "fixed scale of tokens": ["scale of the mean"],
    "hits": ["ignored scalar", "metrics of the loss"],
    "lazy in blocks": ["lazy rows", "ids out of range"],
    "left over": [],
}
NAMED = TRAINED | {name: case for name, (case, _) in REFUSED.items()} | {"compiled rate": {"optimizer": "halved"}}
NAMED |= {"mean in blocks": UNEVEN | {"execution": "blocks", "evaluation": "none"}}
NAMED |= REPORTING | {"sum in a dict": {"form": "named_sum", "execution": "eager", "steps": 1}}


def draw_program(number):
    rng = random.Random(number)
    size = rng.choice([1, 2, 3, 4, 8, 64])
    micro_batch_count = rng.randint(1, 3)
    execution = rng.choice(["graph", "blocks", "eager"])
    form = rng.choice(FORMS)
    optimizer = rng.choice(["sgd", "scaled", "adam", "decay", *["halved"] * (execution != "graph")])
    # Two scales would overflow in plain MindSpore too, and the dynamic one needs many steps to fall far enough.
    precision = rng.choice([{}, {}, {"compute": "fp16", "loss_scale": 8 if optimizer == "scaled" else 1024}, DYNAMIC])
    precision = {} if precision == DYNAMIC and (form == "tokens" or optimizer == "scaled") else precision
    # Statistics of two or three values amplify rounding errors.
    remainder = rng.choice([0, 1, size - 1])
    is_stable = size >= 8 and remainder not in (2, 3)
    modes = ["no norm", "adapter", "bare adapter", "frozen statistics", *BATCH_STATISTICS * (2 * is_stable)]
    evaluation = rng.choice(["none", "loss", "sums"])
    return DEFAULTS | {
        "number": rng.randrange(1 << 30),
        "execution": execution,
        "precision": precision,
        "steps": 16 if precision == DYNAMIC else 6,
        "shards": micro_batch_count,
        "micro_batch": size,
        "samples": size * rng.randint(micro_batch_count, 2 * micro_batch_count) + remainder % size,
        "held_out": size * rng.randint(1, 2) + rng.choice([0, 1]),
        "drop_remainder": rng.random() < 0.3,
        "form": form,
        "enclosed": evaluation != "sums" and rng.random() < 0.5,
        "modes": rng.choice(modes),
        "optimizer": optimizer,
        "clip_norm": rng.choice([None, 0.5]),
        "evaluation": evaluation,
    }


def train_with_muster(cases, folder):
    (folder / "cases").write_bytes(pickle.dumps(cases))
    run_module("tests.numerics.programs.generated_muster", "cases", "found", folder=folder)
    return pickle.loads((folder / "found").read_bytes())


def train_plainly(cases, folder):
    (folder / "cases").write_bytes(pickle.dumps(cases))
    environment = os.environ | {"GLOG_v": "4", "PYTHONPATH": str(ROOT)}
    command = [sys.executable, "-m", "tests.numerics.programs.generated_plain", "cases", "found"]
    subprocess.run(command, check=True, cwd=folder, env=environment)
    return pickle.loads((folder / "found").read_bytes())


@pytest.fixture(scope="module")
def results(request, tmp_path_factory):
    """The options and Muster's result of each selected program. One process trains them all."""
    names = dict.fromkeys(list_selected(request, "results"))
    cases = [DEFAULTS | NAMED[name] if name in NAMED else draw_program(name) for name in names]
    ours = train_with_muster(cases, tmp_path_factory.mktemp("generated"))
    return dict(zip(names, zip(cases, ours, strict=True), strict=True))


@pytest.fixture(scope="module")
def comparisons(request, results, tmp_path_factory):
    """The options and both results of each program that a selected test compares with plain MindSpore."""
    compared = {name: results[name] for name in list_selected(request, "comparisons")}
    cases = [(options, ours.get("overflowed", ())) for options, ours in compared.values()]
    plain = train_plainly(cases, tmp_path_factory.mktemp("plain"))
    return {name: (*compared[name], result) for name, result in zip(compared, plain, strict=True)}


def flatten(arrays):
    return np.concatenate([array.ravel() for array in arrays])


def assert_equal_to_plain(options, ours, plain):
    assert "refused" not in ours, (options, ours["refused"])
    assert len(ours["overflowed"]) <= (options["steps"] - 3 if options["precision"] == DYNAMIC else 0), options
    tolerance = 0.03 if options["precision"] else 1e-4
    moved = np.linalg.norm(flatten(plain["weights"]) - flatten(plain["initial"]))
    assert np.linalg.norm(flatten(ours["weights"]) - flatten(plain["weights"])) < tolerance * moved, options
    evaluation = {name: ours["evaluation"][f"eval_{name}"] for name in plain["evaluation"]}
    assert evaluation == pytest.approx(plain["evaluation"], rel=tolerance, abs=tolerance / 10), options


@pytest.mark.sample(3)
@pytest.mark.parametrize("case", TRAINED)
def test_known_pitfalls_train_as_in_plain_mindspore(case, comparisons):
    assert_equal_to_plain(*comparisons[case])


@pytest.mark.sample(DRAWS_IN_CI)
@pytest.mark.parametrize("case", range(DRAWS))
def test_generated_programs_train_as_in_plain_mindspore(case, comparisons):
    options, ours, plain = comparisons[case]
    if np.isfinite(flatten(plain["weights"])).all():
        assert_equal_to_plain(options, ours, plain)
    else:
        assert re.search(pattern("refused_norm_remainder"), ours["refused"]), options


@pytest.mark.parametrize("case", REPORTING)
def test_further_scalars_are_reported_as_means_over_the_global_batch(case, comparisons):
    options, ours, plain = comparisons[case]
    assert_equal_to_plain(options, ours, plain)
    assert ours["metrics"] == pytest.approx(plain["metrics"], rel=1e-5)


@pytest.mark.parametrize(("case", "bare"), [("dict in blocks", "mean in blocks")])
def test_further_scalars_change_no_bit_of_the_weights(case, bare, results):
    assert flatten(results[case][1]["weights"]).tobytes() == flatten(results[bare][1]["weights"]).tobytes()


@pytest.mark.parametrize("case", REFUSED)
def test_programs_without_a_meaning_are_refused_at_startup(case, results):
    assert re.search(pattern(REFUSED[case][1]), results[case][1]["refused"])


@pytest.mark.parametrize("case", NOTED)
def test_ambiguous_programs_get_a_note(case, results):
    assert any(re.search(pattern(NOTED[case]), note) for note in results[case][1]["notes"])


@pytest.mark.parametrize("case", CORRECTED)
def test_only_corrected_programs_have_another_probe_than_in_earlier_releases(case, results):
    assert results[case][1]["corrections"] == CORRECTED[case]


@pytest.mark.parametrize("execution", ["graph", "blocks"])
def test_pipeline_stages_agree_on_a_fixed_scale_of_the_mean(execution, tmp_path):
    fields = {"execution": execution, "precision": FIXED, "params": DEFAULTS | {"form": "tokens", "is_chain": True}}
    one = train(CODE, 1, tmp_path / "one", **fields)
    two = train(CODE, 2, tmp_path / "two", layout={"stages": 2}, **fields)
    losses = [record.value for record in two.records if record.name == "loss"]
    assert losses[-2] < losses[0]
    assert two.result.weights_sha256 == one.result.weights_sha256


@pytest.mark.parametrize(
    ("execution", "layout", "options"),
    [
        ("graph", {"stages": 2}, {"is_chain": True}),
        ("graph", {"tensor": 2}, SKIPS | {"slices": 2}),
        ("blocks", {"stages": 2}, SKIPS),
        ("blocks", {"weights": 2}, SKIPS),
    ],
)
def test_further_scalars_are_equal_in_every_layout(execution, layout, options, tmp_path):
    def run(ranks, **fields):
        params = DEFAULTS | options | {"form": "named", "held_out": 4, "evaluation": "loss"}
        found = train(CODE, ranks, tmp_path / str(ranks), execution=execution, params=params, **fields)
        points = {(each.name, each.step, each.value) for each in found.records if each.name in NAMED_METRICS}
        return points, found.result.weights_sha256, found.result.evaluation

    one = run(1)
    assert len(one[0]) == 6 * len(NAMED_METRICS)
    assert run(2, layout=layout) == one
