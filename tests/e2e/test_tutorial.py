"""End-to-end run of the files and commands in docs/tutorial.md."""

import os
import re
import subprocess
import sys

import pytest

from service.settings import ROOT
from tests.support.service_fixture import cli

pytestmark = [pytest.mark.cluster, pytest.mark.mindspore, pytest.mark.ray]

# Replaces the installation section, whose block is marked `sh`. The tutorial's `until` loops have no timeout.
# The pacing gives a reader time for the interruptions, so it ends with the last one, while the job is paused.
# Each poll of those loops costs a second of CPU time, so they sleep three times as long.
SETUP = """set -e
muster() {
  [ "$1" != resume ] || PYTHONPATH="$CHECKOUT" "$PYTHON" -m tests.support.e2e.pacing "$MUSTER_HOME"
  PYTHONPATH="$CHECKOUT" "$PYTHON" -P -m api.cli "$@"
}
python() { "$PYTHON" "$@"; }
sleep() { ((SECONDS < 900)) || exit 124; command sleep $((3 * $1)); }
"""
SHORTER = {"train(40": "train(16", "pace_ms=300": "pace_ms=750"}
"""Fewer steps, which leave the same time for the interruptions."""


def read_blocks(language):
    text = (ROOT / "docs" / "tutorial.md").read_text("utf-8")
    for old, new in SHORTER.items():
        assert old in text
        text = text.replace(old, new)
    return re.findall(rf"```{language}\n(.*?)```", text, re.DOTALL)


def test_the_tutorial_job_matches_its_baseline_and_exports_trained_weights(tmp_path):
    home = tmp_path / "home"
    folder = tmp_path / "classifier"
    folder.mkdir()
    [script] = read_blocks("python")
    (folder / "train.py").write_text(script)
    variables = {"MUSTER_HOME": str(home), "CHECKOUT": str(ROOT), "PYTHON": sys.executable, "COLUMNS": "160"}
    command = ["bash", "-c", SETUP + "echo NEXT_BLOCK\n".join(read_blocks("bash"))]
    log = tmp_path / "output"
    try:
        with log.open("w") as file:
            run = subprocess.run(command, cwd=tmp_path, env=os.environ | variables, stdout=file, stderr=file)
    finally:
        cli(home, "down")

    assert run.returncode == 0, log.read_text()
    baseline, *_, result, files = log.read_text().split("NEXT_BLOCK")
    assert re.search(r"weights_sha256\W+([0-9a-f]{64})", baseline)[1] in result
    assert "SUCCEEDED" in result
    assert re.search(r"\b1 fault\b", result)
    [accuracy] = re.findall(r"accuracy: (\S+)", result)
    assert float(accuracy) > 0.95
    assert "classifier.ckpt" in files
