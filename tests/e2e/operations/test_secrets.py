"""A job that prints its secrets, on a real service."""

import hashlib

import pytest

from api.client import MusterError
from service.settings import load_settings
from tests.support.e2e.jobs import closed
from tests.support.messages import has_code

pytestmark = [pytest.mark.ray, pytest.mark.mindspore]
SECRETS = {"API_KEY": "QZXJ-one-密钥", "PRIVATE_KEY": "-----BEGIN KEY-----\nQZXJ-two\n-----END KEY-----\n"}
AS_PROGRAM = {"program": "program:build", "shard_batch": 1, "steps": 1}
AS_SCRIPT = {"script": "program.py"}
PROGRAM = """
import hashlib, os

def build(ctx):
    for name, value in os.environ.items():
        print(f"variable {name}={value}")
    values = os.environ.get("API_KEY", "") + os.environ.get("PRIVATE_KEY", "")
    print("digest", hashlib.sha256(values.encode()).hexdigest(), dict(os.environ))
    raise RuntimeError(f"rejected {values}")

if __name__ == "__main__":
    build(None)
"""


def test_values_reach_only_the_ranks_of_the_job(muster, tmp_path):
    client = muster.client
    (tmp_path / "program.py").write_text(PROGRAM)
    (tmp_path / "job.yaml").write_text("name: leaky")
    for name, value in SECRETS.items():
        client.set_secret(name, value, team="default")

    def run(**fields):
        job = client.wait(muster.submit(tmp_path, **fields), 120)
        assert job["phase"] == "FAILED"
        return job, "\n".join(row["text"] for row in client.rows(job["id"], "logs"))

    for kind in (AS_SCRIPT, AS_PROGRAM):
        job, log = run(secrets=list(SECRETS), **kind)
        assert f"digest {hashlib.sha256(''.join(SECRETS.values()).encode()).hexdigest()}" in log
        assert "variable API_KEY=****" in log
        assert "rejected ****" in job["reason"]
        assert "variable RAY_" not in log
        parts = [client.rows(job["id"], part) for part in ("events", "generations", "ranks")]
        assert "QZXJ" not in repr([job, log, parts, client.secrets("default")])

    _, log = run(**AS_PROGRAM)  # forked from the same server
    assert f"digest {hashlib.sha256(b'').hexdigest()}" in log

    for name in SECRETS:
        client.delete_secret(name, team="default")
    with pytest.raises(MusterError, match="API_KEY"):
        muster.submit(tmp_path, secrets="API_KEY", **AS_PROGRAM)

    client.set_secret("API_KEY", SECRETS["API_KEY"], team="default")
    with closed(muster):
        waiting = muster.submit(tmp_path, secrets="API_KEY", **AS_PROGRAM)
        client.delete_secret("API_KEY", team="default")
    assert has_code(client.wait(waiting, 120)["reason"], "secret_missing", name="API_KEY")

    folders = (muster.home, load_settings(muster.home).ray_folder)
    assert [path for folder in folders for path in folder.rglob("*") if holds_value(path)] == []


def holds_value(path):
    try:
        # Other tests share this home directory, and leave models and Python environments in it.
        is_scanned = path.is_file() and "environments" not in path.parts and path.stat().st_size < 1 << 27
        return is_scanned and b"QZXJ-" in path.read_bytes()
    except FileNotFoundError:
        return False
