"""Greedy generation with a key-value cache, compared with transformers and peft (finetune/generate_greedy.py)."""

import json
import subprocess
import sys

import numpy as np
import pytest

from service.settings import ROOT
from tests.numerics.test_finetune import FIXTURES

EXPECTED = json.loads((FIXTURES / "greedy.json").read_text())


def test_every_model_has_a_reference():
    models = {path.parent.name for path in FIXTURES.glob("*/config.json")}
    assert models <= EXPECTED.keys(), "run finetune/generate_greedy.py"


@pytest.mark.mindspore
def test_greedy_tokens_match_transformers():
    found = json.loads(subprocess.check_output([sys.executable, "-m", "tests.numerics.finetune.greedy"], cwd=ROOT))
    for name, expected in EXPECTED.items():
        np.testing.assert_allclose(found[name]["logits"], expected["logits"], rtol=0, atol=1e-4, err_msg=name)
        assert found[name]["tokens"] == expected["tokens"], name
