"""Accepted forms of job submissions, and their warnings."""

from pathlib import Path

import numpy as np
import pytest

from api.client import Client
from tests.support.api.bench import SPEC, Bench
from tests.support.builders import write
from workers.common.jobfolder import bundle
from workers.common.storage.checkpoints.lineage import publish
from workers.common.storage.checkpoints.tensors import pack, unpack


def test_suspicious_spec_is_accepted_with_a_warning(bench: Bench) -> None:
    params = {"rate": "0,25", "deep": {"norm": "None"}, "opt": "adam", "layers": 3, "dash": "-"}
    answer = bench.submit(params=params, resources={"memory": 2048}).json()
    assert answer["warnings"] == [
        "params.rate is the string '0,25'; write numbers without quotes or commas",
        "params.deep.norm is the string 'None'; write null for no value",
        "resources.memory is 2048 bytes; write 2048MiB if you meant MiB",
    ]
    assert bench.submit(resources={"memory": "2048MiB"}).json()["spec"]["resources"]["memory"] == 2 << 30


def test_two_kinds_of_device_are_refused(bench: Bench) -> None:
    first = bench.submit().json()["id"]
    wish = {"resources": {"gpu": 1, "npu": 1}}
    for answer in (bench.submit(**wish), bench.user.post(f"/v1/jobs/{first}/clone", json=wish)):
        (error,) = answer.json()["errors"]
        assert (answer.status_code, error["field"]) == (422, "resources.gpu")
        assert "not both" in error["problem"]


@pytest.mark.parametrize("kind", ["npu", "gpu"])
def test_device_job_warns_and_refuses_unsupported_options(bench: Bench, kind: str) -> None:
    device = {"resources": {kind: 1}}
    graph = bench.submit(**device).json()
    assert f"untested on {kind.upper()} hardware" in graph["warnings"][0]
    assert "execution: blocks" in bench.operator.post(f"/v1/jobs/{graph['id']}/layout", json={"tensor": 2}).text
    blocks = {"execution": "blocks", "layout": {"choice": "auto", "tensor": 2}, "precision": {"compute": "bf16"}}
    assert bench.submit(**device, **blocks).is_success
    script = {"script": "program.py", "program": None, "shard_batch": None, "steps": None, "shards": None}
    for wish, field in (
        ({"resources": {kind: 2}}, f"resources.{kind}"),
        (device | {"layout": {"tensor": 2}}, "layout.tensor"),
        (device | {"layout": "auto"}, "layout"),
        (script | {"resources": {kind: 0.5}, "ranks": {"initial": 1, "max": 2}}, "ranks.max"),
    ):
        answer = bench.submit(**wish)
        assert (answer.status_code, [error["field"] for error in answer.json()["errors"]]) == (422, [field])


def test_invalid_json_is_refused_with_its_position(bench: Bench) -> None:
    answer = bench.user.post("/v1/jobs", content=b'{"name": }', headers={"content-type": "application/json"})
    assert (answer.status_code, answer.json()["detail"]) == (
        400,
        "the body is not JSON: Expecting value, at character 9",
    )


def test_forbidden_response_explains_the_roles(bench: Bench) -> None:
    job = bench.submit().json()["id"]
    message = bench.user.post(f"/v1/jobs/{job}/layout", json={}).json()["detail"]
    assert "require the operator role" in message
    assert "operator.token" in message


def test_latest_weights_can_be_downloaded_alone(bench: Bench) -> None:
    job = bench.submit(name="螺旋").json()["id"]
    missing = bench.user.get(f"/v1/jobs/{job}/weights")
    assert (missing.status_code, "saved no weights yet" in missing.json()["detail"]) == (404, True)
    state = pack({"w": np.arange(3, dtype=np.float32), "moment/w": np.zeros(3, np.float32)})
    bench.storage.put("piece", state)
    piece = {"key": "piece", "size": len(state), "sha256": bundle.digest_of(state)}
    piece["tensors"] = {"w": {"shape": [3]}, "moment/w": {"shape": [3]}}
    publish(
        bench.storage,
        job,
        {"kind": "checkpoint", "job": job, "step": 4, "generation": 1, "pieces": [piece], "head": {}},
    )
    answer = bench.user.get(f"/v1/jobs/{job}/weights")
    assert {name: list(value) for name, value in unpack(answer.content).items()} == {"w": [0.0, 1.0, 2.0]}
    assert answer.headers["content-disposition"].endswith(f"%E8%9E%BA%E6%97%8B-{job}.safetensors")


def test_sdk_reports_excluded_files(bench: Bench, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("workers.common.jobfolder.packing.MAX_BYTES", 100)
    code = write(tmp_path / "big", program="def build(ctx):\n    return 1\n")
    (code / "model.ckpt").write_bytes(b"0" * 200)
    (code / ".gitignore").write_text("*.ckpt\n")
    client = Client("http://muster", "t")
    client._http = bench.user
    (warning,) = client.submit(SPEC, code)["warnings"]
    assert "excluded by .gitignore: model.ckpt; add !NAME to .musterignore" in warning
