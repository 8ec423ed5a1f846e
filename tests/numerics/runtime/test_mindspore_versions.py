"""Each supported MindSpore version trains, installed as for a job with `python: requirements.txt`."""

from datetime import timedelta

import pytest

from tests.support.ranks.runs import DIGITS, train
from workers.common.local_spec import read_spec
from workers.common.mindspore_versions import TESTED
from workers.host.forking import ForkServers
from workers.host.interpreters import interpreter
from workers.local import run_local

pytestmark = [pytest.mark.mindspore, pytest.mark.endurance]
IDENTICAL = ("2.9.0", "2.10.0")
"""The versions documented to produce the same weights as the default environment."""
SHORT = {"epochs": None, "steps": 40}
PLAIN = {"convolutions": "plain", "environment": {"ONEDNN_MAX_CPU_ISA": "AVX2"}}
"""What the example falls back to on a release that the convolution hook does not support."""


@pytest.mark.parametrize("version", TESTED)
def test_a_version_trains_on_two_ranks(version, tmp_path):
    (code := tmp_path / "code").mkdir()
    (code / "requirements.txt").write_text(f"mindspore=={version}\n")
    servers = ForkServers(code, timedelta(seconds=1), python=interpreter("requirements.txt", code, tmp_path))
    result = run_local(read_spec(DIGITS) | SHORT, DIGITS, 2, code, servers=servers).result
    assert result.steps == SHORT["steps"]
    if version in IDENTICAL:
        spec = SHORT if version.startswith("2.10.") else SHORT | PLAIN
        assert result.weights_sha256 == train(DIGITS, 1, tmp_path / "default", **spec).result.weights_sha256
