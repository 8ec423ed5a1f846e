"""The export of a script with several networks equals what MindSpore itself saves."""

import zipfile

import pytest

from api.client import of_script
from service.settings import ROOT
from workers.common.storage.checkpoints.tensors import unpack
from workers.numerics.state import sha256_of

pytestmark = [pytest.mark.ray, pytest.mark.mindspore]
SCRIPT = ROOT / "tests" / "programs" / "scripts" / "distillation" / "train.py"


def test_teacher_and_student_are_exported(muster, tmp_path):
    job = muster.client.submit(*of_script(SCRIPT, (), 1, None))["id"]
    ended = muster.client.wait(job, 240)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    muster.client.export(job, tmp_path / "job.zip")
    muster.client.weights(job, tmp_path / "first.safetensors", network=0)
    with zipfile.ZipFile(tmp_path / "job.zip") as archive:
        archive.extractall(tmp_path)

    def digest(name):
        return sha256_of(unpack((tmp_path / f"{name}.safetensors").read_bytes()))

    assert digest("weights") == digest("files/student")
    assert digest("networks/0") == digest("first") == digest("files/teacher")
