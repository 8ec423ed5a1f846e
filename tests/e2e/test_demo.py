"""`make demo`, as the README tells a new user to run it."""

import os
import re
import subprocess

import pytest

from service.settings import ROOT

pytestmark = [pytest.mark.ray, pytest.mark.mindspore]


def test_the_demo_kills_a_rank_rescales_twice_and_keeps_the_weights():
    environment = os.environ | {"MAKEFLAGS": "", "COLUMNS": "200"}
    command = ["make", "--assume-old=setup", "demo"]  # other tests are using the environment
    ended = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)
    output = ended.stdout
    assert ended.returncode == 0, output + ended.stderr

    assert re.search(r"kill -9 \d+.*RANK_CRASH.*muster scale \w+ 3.*muster scale \w+ 1", output, re.DOTALL), output
    # The replacement of the killed rank may join before the third rank.
    assert re.search(r"elastic: 2, 1, (2, )?3, 1 ranks", output), output
    first_steps, last_steps = zip(*re.findall(r"│ (\d+) → (\d+) ", output), strict=True)
    assert first_steps == ("0", *last_steps[:-1]), f"a committed step was redone:\n{output}"
    for row in ("sample ledger", "weights_sha256"):
        elastic, baseline = re.search(rf"{row}\W+(\w{{32}})\W+(\w{{32}})", output).groups()
        assert elastic == baseline
    assert "The weights are bitwise identical." in output
