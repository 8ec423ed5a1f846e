"""An elastic script trains what plain MindSpore trains, or is refused with the line that prevents it."""

import json
import shutil

import pytest

from tests.elastic.runs import PROJECT, find_line, read_files, read_final_weights, train_elastic, train_plain
from tests.support.messages import has_code, pattern
from workers.local import LocalFailed

pytestmark = pytest.mark.mindspore


def compare_with_plain(tmp_path, options, workers=1, tolerance=1e-5, **fields):
    expected = train_plain(tmp_path / "plain", options, workers=workers)
    result = train_elastic(tmp_path, options, workers=workers, **fields).result
    found = read_final_weights(tmp_path)
    assert len(found) >= 4
    for name, values in found.items():
        if workers == 1 or "moving_" not in name:
            assert values == pytest.approx(expected[name], abs=tolerance), name
    return result


def test_a_clipping_cell_on_two_workers_has_msruns_weights_and_passes_the_conformance_check(tmp_path):
    result = compare_with_plain(tmp_path, "--cell Clipping --network batch_norm", workers=2, conformance="on")
    assert (result.steps, result.samples) == (20, 160)
    assert [verdict.outcome for verdict in result.conformance] == ["passed"]


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("options", "workers"),
    [
        ("--loss-scale 128 --network batch_norm --initial-epoch 1", 1),
        ("--reduce sum --loss-scale 8", 2),
        ("--reduce none", 2),
        ("--mode pynative --network batch_norm", 1),
        ("--mode pynative --cell Clipping", 2),
        ("--cell TwoLosses --network centering", 1),
        ("--cell ClippingFirst", 1),
        ("--cell Inline --batch-size 3", 1),
        ("--cell Averaging", 1),
        ("--cell Averaging --batch-size 3", 1),
        ("--cell Averaging --batch-size 3 --mode pynative", 1),
        ("--cell Reporting", 1),
        ("--cell GuardingLater", 2),
        ("--cell Branching", 1),
        ("--cell Normalizing", 1),
        ("--cell Auxiliary", 1),
        ("--cell Auxiliary --mode pynative", 1),
    ],
)
def test_the_weights_are_those_of_plain_mindspore(tmp_path, options, workers):
    compare_with_plain(tmp_path, options, workers)


def test_outputs_and_hooks_that_leave_the_weights_unchanged_only_cause_warnings(tmp_path):
    options = "--mode pynative --cell Reporting --callbacks Reporting Observing"
    expected = train_plain(tmp_path / "plain", options)
    run = train_elastic(tmp_path, options, conformance="on")
    assert [verdict.outcome for verdict in run.result.conformance] == ["passed"]
    for name, values in read_final_weights(tmp_path).items():
        assert values == pytest.approx(expected[name], abs=1e-5), name
    loss, *others = map(float, read_files(tmp_path)["outputs.txt"].split())
    assert loss == pytest.approx(float((tmp_path / "plain/outputs.txt").read_text().split()[0]), rel=1e-4)
    assert others == [0, 0, 0]
    assert any(has_code(note, "elastic_unknown_outputs") for note in run.reports[0].notes)
    assert any(has_code(each.name, "elastic_observing_hook") for each in run.records)


@pytest.mark.parametrize("setting", ["plain", "optimized"])
def test_convolutions_avoid_the_reference_kernel(tmp_path, setting):
    fields = {"environment": {"ONEDNN_VERBOSE": "1"}, "convolutions": setting}
    [report] = train_elastic(tmp_path, "--network convolving --epochs 1", **fields).reports
    assert sum(has_code(note, "convolutions_slow") for note in report.notes) == (setting == "plain")
    assert report.numeric_class.get("convolutions") == (None if setting == "plain" else setting)
    instructions = report.numeric_class["instructions"]
    assert ("ONEDNN_MAX_CPU_ISA=AVX2" in instructions) == (setting == "plain" and "avx512f" in instructions)
    lines = [line for log in tmp_path.rglob("*.log") for line in log.read_text().splitlines()]
    kernels = {line.split(",convolution,")[1].split(",")[0] for line in lines if ",convolution," in line}
    assert kernels
    assert not [name for name in kernels if "ref" in name]


@pytest.mark.sample(1)
@pytest.mark.parametrize("options", ["--amp-level O2 --loss-scale 256", "--cell Scaling"])
def test_float16_follows_plain_mindspore_also_through_overflows(tmp_path, options):
    compare_with_plain(tmp_path, options, tolerance=2e-3)


@pytest.mark.parametrize("mode", ["graph", "pynative"])
def test_shuffling_and_dropout_give_one_hash_on_any_number_of_ranks(tmp_path, mode):
    options = f"--mode {mode} --cell Clipping --network dropout --shuffle"
    results = [train_elastic(tmp_path / str(ranks), options, workers=3, ranks=ranks).result for ranks in (1, 2)]
    assert results[0].weights_sha256 == results[1].weights_sha256


@pytest.mark.sample(3)
@pytest.mark.parametrize(
    ("options", "code", "line"),
    [
        ("--cell Sharpness", "elastic_cell", ("cells.py", "class Sharpness", 3)),
        ("--cell Smoothing", "elastic_cell", ("cells.py", "class Smoothing", 1)),
        ("--cell Broadcasting --mode pynative", "elastic_cell", ("cells.py", "class Broadcasting", 6)),
        ("--cell Retrying --mode pynative", "elastic_cell", ("cells.py", "class Retrying", 3)),
        ("--cell Reporting --mode pynative --network batch_norm", "elastic_cell", ("cells.py", "class Reporting", 9)),
        ("--cell Reporting --callbacks Reporting Stopping", "elastic_unknown_stop", ("train.py", "model.train(")),
        ("--cell Normalizing", "elastic_cell_loss", ("cells.py", "class Normalizing", 1)),
        ("--cell ClippingFirst", "elastic_clips_first", ("cells.py", "class ClippingFirst", 1)),
        ("--network centering", "elastic_worker_state", ("train.py", "model.train(")),
        ("--network communicating", "elastic_collective", ("cells.py", "ops.AllReduce()")),
        ("--parallel-mode auto_parallel", "elastic_parallel_mode", ("train.py", "set_auto_parallel_context")),
        ("--network noisy", "elastic_program", ("train.py", "model.train(")),
        ("--network unknown", "elastic_raised", ("train.py", "NETWORKS[")),
    ],
)
def test_what_two_workers_would_train_otherwise_is_refused_with_its_line(tmp_path, options, code, line):
    with pytest.raises(LocalFailed, match=pattern(code)) as caught:
        train_elastic(tmp_path, options, workers=2)
    assert f"{find_line(*line)}:" in str(caught.value)


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("ending", "code"),
    [
        ("for _ in range(2):\n    model.train(1, data)", "elastic_call_in_loop"),
        ("nn.TrainOneStepCell(nn.WithLossCell(network, loss), optimizer)(*next(iter(data)))", "elastic_own_loop"),
        ("print('done')", "elastic_no_call"),
        ("model.train(10**5, data)\nprint('done')\nmodel.train(1, data)", "elastic_second_call"),
    ],
)
def test_training_outside_one_call_is_refused_at_startup(tmp_path, ending, code):
    project = shutil.copytree(PROJECT, tmp_path / "project")
    (project / "train.py").write_text((PROJECT / "train.py").read_text().partition("if args.fit:")[0] + ending)
    with pytest.raises(LocalFailed, match=pattern(code)):
        train_elastic(tmp_path / "job", project=project)


OWN_LOOP = """
cell = nn.WithLossCell(network, loss)
{prepare}
differentiate = ms.grad(cell, None, optimizer.parameters)

def update(x, y):
    return optimizer(differentiate(x, y))

class Update(nn.Cell):
    def construct(self, x, y):
        return update(x, y)

step = {step}
batch = next(iter(data))
for number in range(3):
    try:
        step(*batch)
    except:
        pass
    print("made a step", flush=True)
model.train(1, data)
"""


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("mode", "prepare", "step"),
    [
        ("pynative", "", "ms.jit(update)"),
        ("graph", "", "Update()"),
        ("pynative", "optimizer = ms.mint.optim.SGD(network.trainable_params(), 0.1)", "update"),
        ("pynative", "optimizer = ms.experimental.optim.SGD(network.trainable_params(), 0.1)", "ms.jit(update)"),
    ],
    ids=["jit", "graph_cell", "mint", "experimental_jit"],
)
def test_an_own_loop_is_refused_at_its_first_step_despite_a_bare_except(tmp_path, mode, prepare, step):
    project = shutil.copytree(PROJECT, tmp_path / "project")
    start = (PROJECT / "train.py").read_text().partition("if args.fit:")[0]
    (project / "train.py").write_text(start + OWN_LOOP.format(prepare=prepare, step=step))
    with pytest.raises(LocalFailed, match=pattern("elastic_own_loop")):
        train_elastic(tmp_path / "job", f"--mode {mode}", project=project)
    assert not [log for log in tmp_path.rglob("*.log") if "made a step" in log.read_text()]


SWAPPING = """
import workers

norms = []
matrices[0].register_hook(lambda gradient: norms.append(gradient.norm()))
others[0].register_hook(lambda gradient: gradient * 0.5)
model.train(1, data)
averages = optimizer.parameters.clone("average", "zeros")
weights = optimizer.parameters
each = ms.ops.HyperMap()

@ms.jit
def swap():
    return each(ms.ops.assign, weights, averages)

swap()
Path("swapped.txt").write_text(str(float(matrices[0].abs().sum()) + workers.COUNT))
"""
UNFREEZING = """
schedule = {{"is_frozen": True}}
handle = matrices[0].register_hook(lambda gradient: gradient * 0 if schedule["is_frozen"] else gradient)

class Unfreezing(ms.Callback):
    def on_train_step_end(self, context):
        {change}

model.train(1, data, [Unfreezing()])
"""
SCALED_CLIPPING = """
class Scaling(nn.TrainOneStepCell):
    def __init__(self, *args):
        super().__init__(*args)
        self.factor = {attribute}

    def construct(self, x, y):
        value = self.network(x, y)
        gradients = self.grad(self.network, self.weights)(x, y, ms.ops.ones_like(value) * {factor})
        self.optimizer(tuple(each / {factor} for each in self.grad_reducer(gradients)))
        return value

matrices[0].register_hook(lambda gradient: {hook})
ms.Model(Scaling(nn.WithLossCell(network, loss), optimizer)).train(1, data)
"""
EXTENDED_MASKING = """
class Extending(nn.TrainOneStepCell):
    def forward(self, x, y):
        return self.network(x, y) + 0.1 * self.weights[-1].square().sum()

    def construct(self, x, y):
        value, gradients = ms.value_and_grad(self.forward, None, self.weights)(x, y)
        self.optimizer(self.grad_reducer(gradients))
        return value

matrices[-1].register_hook(lambda gradient: gradient * ms.ops.eye(*gradient.shape))
ms.Model(Extending(nn.WithLossCell(network, loss), optimizer)).train(1, data)
"""
CLIPPING = "gradient.clamp(-0.05, 0.05)"
NORMALIZING = "gradient * 1e-3 / gradient.square().sum().sqrt()"


def write_project(tmp_path, ending):
    project = shutil.copytree(PROJECT, tmp_path / "project")
    (project / "train.py").write_text((PROJECT / "train.py").read_text().partition("if args.fit:")[0] + ending)
    return project


def test_a_script_may_have_a_workers_module_and_a_recording_hook_and_swap_its_weights_afterwards(tmp_path):
    project = write_project(tmp_path, SWAPPING)
    (project / "workers.py").write_text("COUNT = 2")
    run = train_elastic(tmp_path, "--mode pynative --reduce none", workers=2, project=project)
    assert read_files(tmp_path)["swapped.txt"] == b"2.0"
    [note] = (note for note in run.reports[0].notes if has_code(note, "elastic_stateful_hook"))
    assert "weight" in note
    assert "bias" not in note


@pytest.mark.sample(1)
@pytest.mark.parametrize("change", ["handle.remove()", "schedule['is_frozen'] = False"])
def test_a_callback_that_changes_a_gradient_hook_is_refused(tmp_path, change):
    project = write_project(tmp_path, UNFREEZING.format(change=change))
    with pytest.raises(LocalFailed, match=r"a callback changed (gradient_hooks|__main__.schedule)"):
        train_elastic(tmp_path, "--mode pynative", project=project)


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("attribute", "hook"), [("256.0", CLIPPING), ("ms.Tensor(1 / 256)", NORMALIZING)], ids=["float", "small_tensor"]
)
def test_a_clipping_hook_sees_the_loss_scale_in_any_attribute(tmp_path, attribute, hook):
    project = write_project(tmp_path, SCALED_CLIPPING.format(attribute=attribute, factor="self.factor", hook=hook))
    run = train_elastic(tmp_path, "--mode pynative", workers=2, project=project, conformance="on")
    assert [check.outcome for check in run.result.conformance] == ["passed"]
    assert not any(has_code(note, "elastic_hook_on_mean") for note in run.reports[0].notes)


def test_a_masking_hook_under_an_extended_loss_gets_a_warning(tmp_path):
    project = write_project(tmp_path, EXTENDED_MASKING)
    run = train_elastic(tmp_path, "--mode pynative", workers=2, project=project)
    assert any(has_code(note, "elastic_hook_on_mean") for note in run.reports[0].notes)


def test_a_bare_except_cannot_ignore_the_refusal_of_a_second_call(tmp_path):
    project = shutil.copytree(PROJECT, tmp_path / "project")
    with (project / "train.py").open("a") as file:
        file.write("try:\n    model.train(1, data)\nexcept:\n    pass\n")
    with pytest.raises(LocalFailed, match=pattern("elastic_second_call")):
        train_elastic(tmp_path / "job", "--mode pynative --epochs 1", project=project)


@pytest.mark.sample(1)
@pytest.mark.parametrize("mode", ["graph", "pynative"])
def test_the_cell_and_the_callbacks_get_the_real_loss_also_if_it_is_nan(tmp_path, mode):
    compare_with_plain(tmp_path, f"--mode {mode} --cell Skipping --callbacks Recording")
    expected = json.loads((tmp_path / "plain" / "seen.json").read_text())["losses"]
    assert json.loads(read_files(tmp_path)["seen.json"])["losses"] == pytest.approx(expected, rel=1e-5, nan_ok=True)
    assert {(loss < 1.95, loss >= 1.95) for loss in expected[::2]} == {(True, False), (False, True), (False, False)}
    assert not [log for log in tmp_path.rglob("*.log") if "GetRealPath" in log.read_text()]


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("options", "workers"),
    [("--cell Hooked --batch-size 6", 1), ("--cell Hooked --mode pynative --batch-size 6", 2), ("--cell Guarding", 2)],
)
def test_hooks_run_once_and_a_threshold_that_no_worker_reaches_is_followed(tmp_path, options, workers):
    compare_with_plain(tmp_path, options, workers)


def test_a_backward_pass_that_clips_gets_the_scripts_own_gradients_at_any_batch_size(tmp_path):
    compare_with_plain(tmp_path, "--network clipping --batch-size 6")


def test_a_backward_pass_that_clips_gets_the_factor_that_the_cell_applies_to_its_loss(tmp_path):
    compare_with_plain(tmp_path, "--network clipping --cell Averaging --batch-size 6 --mode pynative")


def test_a_backward_pass_that_depends_on_the_sign_gets_the_gradient_of_a_negated_loss(tmp_path):
    compare_with_plain(tmp_path, "--network rectifying --cell Maximizing --mode pynative --epochs 1")


def test_a_factor_that_depends_on_the_loss_gets_one_warning_if_the_backward_pass_clips(tmp_path):
    run = train_elastic(tmp_path, "--network clipping --cell Skipping --mode pynative --epochs 1", conformance="off")
    assert sum(has_code(each.name, "elastic_varying_scale") for each in run.records) == 1


def test_random_operators_do_not_hide_a_branch_that_clips(tmp_path):
    options = "--network clipping_branch --batch-size 6 --mode pynative --epochs 1"
    run = train_elastic(tmp_path, options, conformance="off")
    assert not any(has_code(note, "elastic_scaled_gradients") for note in run.reports[0].notes)


def test_a_backward_pass_that_is_linear_at_startup_gets_a_note_about_its_scale(tmp_path):
    run = train_elastic(tmp_path, "--network halving --batch-size 6 --mode pynative")
    [note] = (note for note in run.reports[0].notes if has_code(note, "elastic_scaled_gradients"))
    assert "6/8" in note


@pytest.mark.sample(1)
@pytest.mark.parametrize("mode", ["graph", "pynative"])
@pytest.mark.parametrize(
    ("cell", "code"),
    [
        ("LateFeatures", "elastic_cell"),
        ("LateLabels", "elastic_cell_inputs"),
        ("LateWeights", "elastic_cell_weights"),
        ("LateTwice", "elastic_cell_gradients"),
        ("LateBatch", "elastic_cell_samples"),
        ("LateCounter", "elastic_cell_state"),
        ("LateClipping", "elastic_clips_first"),
        ("LateLoss", "elastic_cell_loss"),
        ("Disagreeing", "elastic_cell_loss"),
    ],
)
def test_what_a_cell_begins_to_do_after_the_startup_is_refused(tmp_path, mode, cell, code):
    with pytest.raises(LocalFailed, match=pattern(code)) as caught:
        train_elastic(tmp_path, f"--mode {mode} --cell {cell}", workers=2, conformance="off")
    assert "cells.py, line" in str(caught.value)


def test_the_steps_before_an_early_stop_are_checked_too(tmp_path):
    project = shutil.copytree(PROJECT, tmp_path / "project")
    with (project / "callbacks.py").open("a") as file:
        file.write("Stopping.step = 13\n")
    options = "--mode pynative --cell LateClipping --callbacks Stopping"
    with pytest.raises(LocalFailed, match=pattern("elastic_clips_first")):
        train_elastic(tmp_path / "job", options, workers=2, project=project, conformance="off")
