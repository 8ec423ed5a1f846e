"""Exports load strictly in plain MindSpore and reproduce the job's evaluation; checkpoints store each tensor once."""

import json
import subprocess
import sys

import pytest

from service.settings import ROOT
from tests.migrations.kept import extract_tar
from tests.support.messages import has_code
from tests.support.ranks.runs import resume_training, train
from workers.common.local_spec import LocalFailed
from workers.common.storage.checkpoints.tensors import unpack
from workers.common.storage.checkpoints.verifying import find
from workers.common.storage.folder import FolderStorage
from workers.common.wire.protocol import Layout
from workers.numerics.state import sha256_of
from workers.weights.reading import read_weights

pytestmark = [pytest.mark.mindspore]
PROGRAM = ROOT / "tests" / "programs" / "exported"
LEGACY = ROOT / "tests" / "migrations" / "6bc8056" / "sliced.tar.gz"
ALL_AXES = {"tensor": 2, "stages": 2, "optimizer": 2}


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.endurance)


@pytest.fixture(scope="module")
def check_export():
    """Compare the export of the newest checkpoint in a scratch folder, in both formats, with its evaluation."""
    command = [sys.executable, "-m", "tests.numerics.training.plain_export"]
    with subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as plain:

        def check(kind, scratch, tolerance=1e-6):
            storage, checkpoint = open_checkpoint(scratch)
            for ckpt in (False, True):
                read_weights(storage, checkpoint).save(scratch, ckpt=ckpt)
            print(json.dumps([kind, str(scratch)]), file=plain.stdin, flush=True)
            expected = checkpoint.manifest["head"]["evaluation"]["eval_squares"]
            assert json.loads(plain.stdout.readline()) == pytest.approx([expected] * 2, rel=tolerance)

        yield check


@pytest.fixture
def legacy(tmp_path):
    """Scratch folders named KIND-RANKS, written by release 6bc8056 with `layout.tensor` = RANKS."""
    extract_tar(LEGACY, tmp_path)
    return tmp_path


def open_checkpoint(scratch):
    storage = FolderStorage(scratch / "storage")
    return storage, find(storage, "local", None)


def export(scratch, raw=False):
    read_weights(*open_checkpoint(scratch), raw=raw).save(scratch / "export")
    return unpack((scratch / "export" / "weights.safetensors").read_bytes())


def resume(scratch, layout, params, steps):
    """Continue from the newest checkpoint in a scratch folder, and return the final hash."""
    below = open_checkpoint(scratch)[1].number + 1
    fields = {"layout": layout, "params": params, "steps": steps}
    report = resume_training(PROGRAM, Layout(**layout).ranks, scratch, below, **fields)[0]
    assert report.restored.step > 0
    return report.result.weights_sha256


def assert_stored_once(scratch):
    keys = [key for shard in open_checkpoint(scratch)[1].manifest["pieces"] for key in shard["tensors"]]
    assert sorted(keys) == sorted(set(keys))


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("kind", "ranks", "fields"),
    [
        ("mixed", 2, {"layout": {"tensor": 2}}),
        ("tied", 1, {}),
        slow("mixed", 2, {"layout": {"stages": 2}, "recompute": "all"}),
        slow("mixed", 2, {"layout": {"optimizer": 2}}),
        slow("mixed", 1, {"precision": {"compute": "fp16", "loss_scale": 8}}),
        slow("square_no_bias", 4, {"layout": {"tensor": 2}}),
        slow("sum", 3, {"layout": {"tensor": 3}}),
    ],
)
def test_export_reproduces_the_evaluation(kind, ranks, fields, tmp_path, check_export):
    ended = train(PROGRAM, ranks, tmp_path, params={"kind": kind, "loss_weights": True}, **fields)
    check_export(kind, tmp_path, 1e-3 if "precision" in fields else 1e-6)
    assert (tmp_path / "loss.safetensors").exists()
    assert sha256_of(export(tmp_path, raw=True)) == ended.result.weights_sha256
    assert_stored_once(tmp_path)


@pytest.mark.parametrize("kind", ["inner_norm", slow("residual")])
def test_side_inputs_between_sliced_layers_get_whole_gradients(kind, tmp_path, check_export):
    one = train(PROGRAM, 1, tmp_path / "one", params={"kind": kind})
    two = train(PROGRAM, 2, tmp_path / "two", params={"kind": kind}, layout={"tensor": 2})
    assert two.result.weights_sha256 == one.result.weights_sha256
    assert any(has_code(note, "heard_note_replicated_slices") for note in two.reports[0].notes)
    check_export(kind, tmp_path / "two")


@pytest.mark.parametrize("hook", ["normalize", slow("freeze_second_layer"), slow("clip")])
def test_on_gradients_acts_on_whole_gradients(hook, tmp_path):
    exports = []
    for parts in (0, 3):
        train(PROGRAM, 1, tmp_path / str(parts), params={"kind": "mlp", "parts": parts, "hook": hook})
        exports.append(export(tmp_path / str(parts)))
    whole, sliced = exports
    assert sliced == {name: pytest.approx(value, abs=1e-5) for name, value in whole.items()}


@pytest.mark.parametrize("kind", ["mixed", "square"])
def test_legacy_checkpoint_exports(kind, legacy, check_export):
    check_export(kind, legacy / f"{kind}-2")


def test_legacy_checkpoint_restores_and_the_next_one_records_the_slice_axes(legacy, check_export):
    resume(legacy / "square_no_bias-1", {}, {"kind": "square_no_bias"}, steps=4)
    check_export("square_no_bias", legacy / "square_no_bias-1")


@pytest.mark.endurance
def test_deduplicated_checkpoint_restores_in_every_layout(tmp_path):
    params = {"kind": "mlp"}
    layouts = [{"optimizer": 2}, {"tensor": 3}, {"stages": 2}, {}]
    train(PROGRAM, 8, tmp_path / "moved", params=params, layout=ALL_AXES, steps=1)
    for steps, layout in enumerate(layouts, 2):
        assert_stored_once(tmp_path / "moved")
        digest = resume(tmp_path / "moved", layout, params, steps)
    assert digest == train(PROGRAM, 1, tmp_path / "one", params=params, steps=len(layouts) + 1).result.weights_sha256


@pytest.mark.endurance
@pytest.mark.parametrize("parts", [0, 2])
def test_other_slicing_is_reported_by_the_users_name(parts, legacy):
    with pytest.raises(LocalFailed, match=r"does not hold 0\.0\.weight with this program's shape and slicing"):
        resume(legacy / "square-2", {}, {"kind": "square", "parts": parts}, steps=4)
