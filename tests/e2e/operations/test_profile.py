"""Profiling a running job from the CLI does not change its result."""

import json
from pathlib import Path

import pytest

from tests.support.e2e.jobs import held, undisturbed, wait_ranks, wait_step
from tests.support.service_fixture import TINY, Muster, cli

pytestmark = [pytest.mark.ray, pytest.mark.mindspore]


@pytest.mark.endurance
def test_cli_profile_does_not_change_the_weights(muster: Muster, tmp_path: Path) -> None:
    job = muster.submit(params=held(tmp_path), epochs=40)
    wait_ranks(muster, job, 2)
    wait_step(muster, job, 3)
    target = tmp_path / "trace.json"
    done = cli(muster.home, "profile", job, "--steps", "3", "-o", str(target))
    assert done.returncode == 0, done.stderr
    assert str(target) in done.stdout.replace("\n", "")
    events = json.loads(target.read_text())["traceEvents"]
    made = [(event["pid"], event["name"]) for event in events if event.get("cat") == "step"]
    assert (len(made), len({name for _, name in made})) == (6, 3), "both ranks record the same three steps"
    assert "PROFILE" in muster.kinds(job)
    (tmp_path / "held").unlink()
    ended = muster.client.wait(job, 300)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    result = ended["result"]
    alone = undisturbed(TINY, epochs=40)
    assert {name: result[name] for name in alone} == alone
    refused = cli(muster.home, "profile", job)
    assert (refused.returncode, f"`muster clone {job}`" in refused.stderr.replace("\n", " ")) == (3, True)
