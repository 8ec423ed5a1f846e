"""Checkpoints that real ranks write from live memory restore bitwise, in another layout and after corruption."""

import numpy as np
import pytest

from service.settings import ROOT
from tests.support.messages import has_code
from tests.support.ranks.runs import resume_training, train
from workers.common.storage.checkpoints.index import DTYPES, TensorSpec, locate_tensors
from workers.common.storage.checkpoints.lineage import read_lineage, seal
from workers.common.storage.checkpoints.verifying import find
from workers.common.storage.folder import FolderStorage
from workers.weights.formats import LazyTensor, encode_ckpt

pytestmark = [pytest.mark.mindspore]
PROGRAM = ROOT / "tests" / "programs" / "slow_saves"


def corrupt(storage, step, name):
    (piece,) = [piece for piece in find(storage, "local", step).manifest["pieces"] if name in piece["tensors"]]
    with storage.place(piece["key"]).open("r+b") as file:
        file.seek(locate_tensors(storage, piece)[name].offset)
        file.write(b"junk")


@pytest.mark.parametrize(
    ("ranks", "fields"),
    [
        (1, {}),
        pytest.param(1, {"execution": "blocks"}, marks=pytest.mark.endurance),
        pytest.param(1, {"execution": "eager"}, marks=pytest.mark.endurance),
        pytest.param(2, {"layout": {"optimizer": 2}}, marks=pytest.mark.endurance),
        pytest.param(1, {"environment": {"MUSTER_TRANSFER_MODE": "copied"}}, marks=pytest.mark.endurance),
    ],
)
def test_all_stages_fall_back_past_tensors_that_only_one_reads(ranks, fields, tmp_path):
    first = train(PROGRAM, ranks, tmp_path, **fields)
    storage = FolderStorage(tmp_path / "storage")
    assert first.reports[0].seconds["checkpoint_count"] == 3
    assert first.reports[0].seconds["checkpoint_blocked"] > 0
    (frozen,) = storage.list("jobs/local/frozen")
    written = storage.place(frozen).stat().st_mtime_ns
    corrupt(storage, 4, "4.weight")
    corrupt(storage, 3, "0.weight")
    below = seal(storage, "local", 1, 4).number
    for report in resume_training(PROGRAM, 2, tmp_path, below, **fields | {"layout": {"stages": 2}}):
        assert report.restored.step == 2
        assert [has_code(why, "other_checksum") for why in report.restored.skipped] == [True, True]
        assert report.result.weights_sha256 == first.result.weights_sha256
    assert [storage.place(key).stat().st_mtime_ns for key in storage.list("jobs/local/frozen")] == [written]


def test_one_slow_disk_postpones_the_periodic_saves_of_all_ranks_but_not_the_others(tmp_path):
    policy = {"every_steps": 1, "keep_at": [5]}
    done = train(PROGRAM, 2, tmp_path, steps=6, checkpoint=policy, execution="eager", params={"held_until": 4})
    assert [entry.step for entry in read_lineage(FolderStorage(tmp_path / "storage"), "local")] == [1, 5, 6]
    assert [report.trouble for report in done.reports] == ["", ""]


@pytest.mark.endurance
def test_ranks_replace_a_save_that_failed_after_the_fence(tmp_path):
    params = {"failing": "0030-g1/piece-1"}
    train(PROGRAM, 2, tmp_path, steps=59, pace_ms=50, checkpoint={"every_steps": 30}, params=params)
    replacement, final = (entry.step for entry in read_lineage(FolderStorage(tmp_path / "storage"), "local"))
    assert 30 < replacement < final


def test_mindspore_loads_every_dtype_from_a_chunked_ckpt_file(tmp_path):
    import mindspore as ms

    def split(array):
        data = array.tobytes()
        return LazyTensor(TensorSpec(array.dtype.name, array.shape), lambda: iter([data[:5], data[5:]]))

    ms.Tensor([1], ms.bfloat16).asnumpy()  # registers bfloat16 with NumPy
    arrays = {name: np.arange(393, dtype="f4").reshape(3, 131).astype(name) for name in DTYPES if name != "complex64"}
    arrays["scalar"] = np.array(2.5)
    path = tmp_path / "weights.ckpt"
    with path.open("wb") as file:
        file.writelines(encode_ckpt({name: split(array) for name, array in arrays.items()}))
    loaded = ms.load_checkpoint(str(path))
    for name, array in arrays.items():
        found = loaded[name].asnumpy()
        assert (found.dtype, found.shape, found.tobytes()) == (array.dtype, array.shape, array.tobytes()), name
