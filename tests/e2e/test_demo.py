"""`make demo`, as the README tells a new user to run it, and the README's picture of its jobs."""

import json
import os
import re
import subprocess

import pytest

from benchmarks.demo_plot import KILL, draw_demo
from service.settings import ROOT

pytestmark = [pytest.mark.ray, pytest.mark.mindspore, pytest.mark.demo]


def test_the_demo_kills_a_rank_rescales_twice_and_keeps_the_weights(tmp_path):
    record = tmp_path / "demo.json"
    environment = os.environ | {"MAKEFLAGS": "", "COLUMNS": "200", "DEMO_RECORD": str(record)}
    command = ["make", "--assume-old=runtime", "demo"]  # other tests are using the environment
    ended = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)
    output = ended.stdout
    assert ended.returncode == 0, output + ended.stderr

    kill = r"kill -9 \d+.*RANK_CRASH"
    assert re.search(rf"{kill}.*muster scale \w+ 3.*{kill}.*muster scale \w+ 1", output, re.DOTALL), output
    # The replacement of a killed rank may join before the rescale.
    assert re.search(r"elastic: 2, 1, (2, )?3, 2, (3, )?1 ranks", output), output
    first_steps, last_steps = zip(*re.findall(r"│ (\d+) → (\d+) ", output), strict=True)
    assert first_steps == ("0", *last_steps[:-1]), f"a committed step was redone:\n{output}"
    for row in ("sample ledger", "weights_sha256"):
        elastic, baseline = re.search(rf"{row}\W+(\w{{32}})\W+(\w{{32}})", output).groups()
        assert elastic == baseline
    assert "The weights are bitwise identical." in output

    runs = json.loads(record.read_bytes())
    assert [step for step, _ in runs["elastic"]["losses"]] == list(range(1, int(last_steps[-1]) + 1))
    assert runs["elastic"]["losses"] == runs["baseline"]["losses"]
    picture = draw_demo(runs, is_chinese=False)
    assert picture.count(KILL) == 3, "two kills and the legend"
    assert picture.count(baseline[:16]) == 2
