"""An elastic script's callbacks and last lines see what they see in plain MindSpore, also across failures."""

import json
import shutil

import mindspore as ms
import pytest

from tests.elastic.runs import PROJECT, describe_job, find_line, read_files, run_with_crash, train_elastic, train_plain
from tests.support.messages import pattern
from workers.local import EXPORT_FOLDER, LocalFailed, train

pytestmark = pytest.mark.mindspore
# Without sharding, two workers compute what one does, so one plain process is the reference.
OBSERVING = "--reduce none --network batch_norm --fit --callbacks monitors checkpoint Recording Evaluating"


def compare_files(scratch):
    plain = scratch / "plain"
    files = read_files(scratch)
    seen = json.loads(files["seen.json"])
    expected = json.loads((plain / "seen.json").read_text())
    assert seen["losses"] == pytest.approx(expected["losses"], abs=1e-5)
    assert (seen["calls"], seen["kept"]) == (expected["calls"], expected["kept"])
    assert files["train.log"].decode() == (plain / "train.log").read_text()
    checkpoints = sorted(path.name for path in plain.glob("*.ckpt"))
    assert sorted(name for name in files if name.endswith(".ckpt")) == checkpoints
    for name in checkpoints:
        (scratch / name).write_bytes(files[name])
        found, wanted = (ms.load_checkpoint(str(folder / name)) for folder in (scratch, plain))
        assert found.keys() == wanted.keys()
        assert all(found[key].asnumpy() == pytest.approx(wanted[key].asnumpy(), abs=1e-5) for key in wanted)
    return seen


@pytest.mark.sample(1)
@pytest.mark.parametrize(("mode", "survives"), [("graph", True), ("pynative", False), ("pynative", True)])
def test_callbacks_and_files_are_those_of_plain_mindspore_after_their_rank_is_killed(tmp_path, mode, survives):
    train_plain(tmp_path / "plain", OBSERVING)  # in PyNative mode, MindSpore 2.10 stops updating a reloaded weight
    rank = run_with_crash(tmp_path, f"--mode {mode} {OBSERVING}", survives=survives, checkpoint={"every_steps": 4})
    seen = compare_files(tmp_path)
    assert (len(seen["calls"]), seen["kept"]) == (50, ["first.ckpt"])
    assert rank.report.entered == 13 if survives else rank.report.entered < 13
    accuracies = {each.step: each.value for each in rank.records if each.name == "eval_accuracy"}
    assert accuracies[20] == rank.report.result.evaluation["eval_accuracy"] > 0.5
    assert not [each.name for each in rank.records if "earlier values" in each.name]


@pytest.mark.sample(1, group="elastic runs")
def test_a_new_leader_catches_up_with_the_losses_of_the_steps_that_were_not_stored(tmp_path):
    options = "--reduce none --cell Scaling --callbacks Recording Probing"
    train_plain(tmp_path / "plain", options)
    rank = run_with_crash(tmp_path, options, survives=True)
    compare_files(tmp_path)
    assert any(each.name.startswith("another rank runs the callbacks of steps 12 to 13") for each in rank.records)


@pytest.mark.sample(1, group="elastic runs")
def test_restoring_a_callback_leaves_the_weights_that_it_aliases_unchanged(tmp_path):
    options = "--mode pynative --reduce none --callbacks Recording Aliasing"
    train_plain(tmp_path / "plain", options)
    rank = run_with_crash(tmp_path, options, survives=True)
    compare_files(tmp_path)
    assert any(each.name.startswith("another rank runs the callbacks of steps 12 to 13") for each in rank.records)


WARM_FUNCTION = """
import mindspore as ms
import numpy as np
from mindspore import nn

network = nn.Dense(4, 1)
x = np.arange(32, dtype="float32").reshape(8, 4) / 32


@ms.jit
def score(inputs):
    return network(inputs).sum()


before = float(score(ms.Tensor(x)))
model = ms.Model(network, nn.MSELoss(), nn.SGD(network.trainable_params(), 0.1))
model.train(1, ms.dataset.NumpySlicesDataset((x, x[:, :1] + 3), shuffle=False).batch(4))
with open("scores.json", "w") as file:
    print([before, float(score(ms.Tensor(x))), float(network(ms.Tensor(x)).sum())], file=file)
"""


@pytest.mark.sample(1, group="elastic runs")
def test_a_jit_function_that_ran_before_the_training_sees_the_trained_weights(tmp_path):
    project = tmp_path / "project"
    project.mkdir()
    (project / "train.py").write_text(WARM_FUNCTION)
    train_elastic(tmp_path, project=project)
    before, compiled, uncompiled = json.loads(read_files(tmp_path)["scores.json"])
    assert compiled == pytest.approx(uncompiled)
    assert compiled > before + 1


@pytest.mark.sample(1, group="elastic runs")
def test_a_callback_stops_all_ranks_at_its_step(tmp_path):
    options = "--reduce none --cell Clipping --initial-epoch 1 --callbacks checkpoint Recording Stopping"
    train_plain(tmp_path / "plain", options)
    result = train_elastic(tmp_path, options, workers=2, ranks=2).result
    assert (result.steps, result.stopped_early) == (7, True)
    compare_files(tmp_path)


@pytest.mark.sample(3)
@pytest.mark.parametrize(
    ("options", "what"),
    [
        ("--callbacks Decaying", "changed last.weight by"),
        ("--callbacks Resetting", "changed optimizer/momentum by"),
        ("--mode pynative --network batch_norm --callbacks Freezing", "middle in another mode"),
        ("--mode pynative --callbacks Annealing", ".temperature"),
        ("--callbacks Reordering", "dataset.batch_size"),
    ],
)
def test_a_callback_that_changes_the_training_fails_the_job(tmp_path, options, what):
    with pytest.raises(LocalFailed, match="callbacks run on only one rank") as caught:
        train_elastic(tmp_path, options)
    name = options.split()[-1]
    assert what in str(caught.value)
    assert f"{name} ({find_line('callbacks.py', f'class {name}', 1)})" in str(caught.value)


@pytest.mark.sample(1)
@pytest.mark.parametrize(("name", "code"), [("plateau", "elastic_plateau"), ("best", "elastic_best_weights")])
def test_mindspores_callbacks_that_change_the_training_are_refused_at_startup(tmp_path, name, code):
    with pytest.raises(LocalFailed, match=f"at step 0: .*{pattern(code)}"):
        train_elastic(tmp_path, f"--callbacks {name}")


@pytest.mark.sample(1, group="elastic runs")
def test_a_local_run_exports_the_scripts_files(tmp_path):
    job = describe_job("--mode pynative --epochs 2 --fit --callbacks checkpoint Recording", 1)
    (project := shutil.copytree(PROJECT, tmp_path / "project")).joinpath("job.yaml").write_text(json.dumps(job))
    result = train(project, 1, scratch=tmp_path / "scratch")
    files = tmp_path / "scratch" / EXPORT_FOLDER / "files"
    assert {path.name for path in files.iterdir()} == {"net-2_4.ckpt", "net-2_5.ckpt", "seen.json", "train.log"}
    accuracy, loss = json.loads((files / "seen.json").read_text())["losses"][-2:]
    assert result["evaluation"] == {"eval_accuracy": accuracy, "eval_loss": loss}


@pytest.mark.sample(1, group="elastic runs")
def test_a_failed_script_keeps_its_files(tmp_path):
    with pytest.raises(LocalFailed, match=f"{find_line('callbacks.py', 'on purpose')}: ValueError"):
        train_elastic(tmp_path, "--mode pynative --callbacks Failing")
    assert "written.txt" in read_files(tmp_path)
