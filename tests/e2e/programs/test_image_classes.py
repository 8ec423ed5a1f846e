"""A MindCV network trains on an imbalanced image folder in fp16, loses a rank, and agrees with plain MindSpore."""

import json
import shutil
import subprocess

import numpy as np
import pytest
from PIL import Image

from service.settings import ROOT
from tests.support.e2e.jobs import ONE, kill_in
from tests.support.service_fixture import DIGITS
from workers.common.local_spec import checked, read_spec
from workers.common.wire.activity import Activity
from workers.local import local_python

pytestmark = [pytest.mark.ray, pytest.mark.mindspore, pytest.mark.endurance]


def write_images(folder):
    """Write the handwritten digits as PNG files. The digits from 5 on keep a quarter of their images."""
    for number, row in enumerate(np.loadtxt(DIGITS / "digits.csv.gz", delimiter=",")):
        label = int(row[-1])
        if label < 5 or number % 4 == 0:
            (folder / str(label)).mkdir(parents=True, exist_ok=True)
            image = Image.fromarray((row[:-1].reshape(8, 8) * 15).astype(np.uint8))
            image.resize((32, 32)).convert("RGB").save(folder / str(label) / f"{number}.png")


def test_the_evaluation_equals_that_of_plain_mindspore_on_the_exported_weights(muster, tmp_path):
    client = muster.client
    code = shutil.copytree(ROOT / "tests" / "programs" / "image_classes", tmp_path / "code")
    write_images(code / "images")
    python = local_python(checked(read_spec(code), 1), code, tmp_path)
    job = muster.submit(code, python=python, conformance="on")
    kill_in(muster, job, Activity.COMPUTE, 20)
    ended = client.wait(job, 900)
    assert (ended["phase"], ended["faults"]) == ("SUCCEEDED", 1), ended["reason"]
    result = ended["result"]
    assert [verdict["outcome"] for verdict in result["conformance"]] == ["passed"]
    rare = np.mean([row["value"] for row in client.rows(job, "metrics", name="rare")])
    assert rare == pytest.approx(0.5, abs=0.03)  # a fifth of the images
    client.weights(job, weights := tmp_path / "weights.safetensors")
    plain = subprocess.run([python, "-B", "plain.py", weights], cwd=code, capture_output=True, text=True, check=True)
    expected = json.loads(plain.stdout.splitlines()[-1])
    assert expected["eval_accuracy"] > 0.5
    assert result["evaluation"] == pytest.approx(expected, rel=1e-4)
    undisturbed = client.wait(muster.submit(code, python=python, ranks=ONE), 900)["result"]
    assert undisturbed["weights_sha256"] == result["weights_sha256"]
