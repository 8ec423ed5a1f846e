"""The conformance check in the service: status, events, result and failure."""

import pytest

from api.cli.render import job_text
from api.client import Client
from service.settings import ROOT
from tests.support.eventually import eventually
from tests.support.servers.s3_server import run_moto
from tests.support.service_fixture import Muster, cli
from workers.common.messages.reason import walk

pytestmark = [pytest.mark.ray, pytest.mark.mindspore]
CODE = ROOT / "tests" / "programs" / "two_faced"


def get_code(job):
    return (job["conformance_parts"] or {}).get("kind")


def test_a_job_succeeds_only_after_the_check_and_fails_on_a_mismatch(muster, tmp_path):
    client = muster.client
    gate = tmp_path / "gate"
    right = muster.submit(CODE, ranks={"initial": 2, "min": 2}, params={"gate": str(gate)})
    wrong = muster.submit(CODE, ranks={"initial": 1, "max": 1}, params={"job": "output"})
    failed = client.wait(wrong, 120)
    codes = {message["kind"] for message in walk(failed["reason_parts"])}
    assert (failed["phase"], failed["generation"], "conformance_mismatch" in codes) == ("FAILED", 1, True)
    eventually(lambda: get_code(client.job(right)) == "conformance_running", 120)
    assert client.job(right)["phase"] == "RUNNING"
    gate.touch()
    ended = client.wait(right, 120)
    [verdict] = ended["result"]["conformance"]
    assert (ended["phase"], verdict["outcome"]) == ("SUCCEEDED", "passed")
    assert verdict["text"] == ended["conformance"]
    assert job_text(ended).count(verdict["text"]) == 1


@pytest.mark.endurance
def test_the_evidence_travels_through_an_object_store(tmp_path, monkeypatch):
    with run_moto() as server:
        for name, value in server.environment().items():
            monkeypatch.setenv(name, value)
        up = cli(home := tmp_path / "m", "up", "--cpus", "2")
        assert up.returncode == 0, up.stderr
        try:
            with Client.of_home(home) as client:
                job = Muster(home, client).submit(CODE, layout={"stages": 2}, ranks={"initial": 2, "min": 2})
                ended = client.wait(job, 120)
        finally:
            cli(home, "down")
    assert [verdict["outcome"] for verdict in ended["result"]["conformance"]] == ["passed"], ended
