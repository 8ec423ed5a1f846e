"""A job starts anywhere in a corpus of 10^12 tokens in S3, with little memory and few fetched bytes."""

import json
import os
import subprocess
import sys

import pytest

from service.settings import ROOT
from tests.unit.workers.tokens.first_batch import BATCH, LENGTH
from tests.unit.workers.tokens.generated_corpus import SOURCES, serve_corpus

pytestmark = pytest.mark.endurance
LAST_STEP = sum(source.tokens for source in SOURCES.values()) // (BATCH * LENGTH) - 1
BATCH_BYTES = 4 * BATCH * LENGTH


@pytest.mark.parametrize("step", [0, LAST_STEP // 2, LAST_STEP])
def test_the_first_batch_is_correct_and_cheap(step):
    command = [sys.executable, "-m", "tests.unit.workers.tokens.first_batch", str(step)]
    with serve_corpus() as server:
        found = json.loads(subprocess.check_output(command, cwd=ROOT, env=os.environ | server.variables))
    assert found["correct"] == BATCH
    assert found["peak"] <= 200e6
    assert sum(server.sent) <= 2 * BATCH_BYTES
