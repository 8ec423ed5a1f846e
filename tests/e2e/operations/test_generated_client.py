"""A client that openapi-python-client generates from the service's document works without changes."""

import hashlib
import importlib
import io
import sys
import zipfile

import pytest

from service.settings import load_settings, read_token
from tests.support.e2e.jobs import held, release_on_one_rank, undisturbed
from tests.support.eventually import eventually
from tests.support.service_fixture import TINY

pytestmark = [pytest.mark.ray, pytest.mark.mindspore]
PACKAGE = "generated_muster_client"
MEDIA_TYPES = {"application/zip": "application/octet-stream", "application/openmetrics-text": "text/plain"}
"""The generator parses no download of these types unless it is told how."""


@pytest.fixture
def generated(muster, tmp_path, monkeypatch):
    """Return a function that imports a module of the generated package."""
    from openapi_python_client import generate  # too slow to import when `make check` collects this file
    from openapi_python_client.config import Config, ConfigFile, MetaType

    document = tmp_path / "openapi.json"
    document.write_bytes(muster.client._http.get("/v1/openapi.json").content)
    options = ConfigFile(post_hooks=[], content_type_overrides=MEDIA_TYPES)
    config = Config.from_sources(options, MetaType.NONE, document, "utf-8", False, tmp_path / PACKAGE)
    assert [f"{error.header} {error.detail}" for error in generate(config=config)] == []
    monkeypatch.syspath_prepend(tmp_path)
    yield lambda name: importlib.import_module(f"{PACKAGE}.{name}")
    for name in [name for name in sys.modules if name.startswith(PACKAGE)]:
        del sys.modules[name]


def zip_program() -> bytes:
    data = io.BytesIO()
    with zipfile.ZipFile(data, "w") as archive:
        archive.write(TINY / "program.py", "program.py")
    return data.getvalue()


def test_it_authenticates_uploads_submits_polls_and_rescales(muster, generated, tmp_path):
    models = generated("models")
    url = load_settings(muster.home).url
    with generated("client").AuthenticatedClient(url, "wrong") as stranger:
        assert generated("api.default.whoami_v1_whoami_get").sync(client=stranger).status == 401

    with generated("client").AuthenticatedClient(url, read_token(muster.home, "user")) as client:

        def call(operation, *path, **options):
            result = generated(f"api.default.{operation}").sync(*path, client=client, **options)
            assert not isinstance(result, models.Problem), result.detail
            return result

        code = zip_program()
        digest = hashlib.sha256(code).hexdigest()
        upload = generated("types").File(io.BytesIO(code))
        assert call("put_bundle_v1_bundles_digest_put", digest, body=upload).size == len(code)
        fields = {"program": "program:build", "shards": 4, "shard_batch": 8, "epochs": 40, "seed": 3}
        params = models.JobSpecParams.from_dict(held(tmp_path))
        spec = models.JobSpec(name="generated", bundle=digest, ranks=models.Ranks(max_=2), params=params, **fields)
        job = call("submit_v1_jobs_post", body=spec).id

        def poll(**options):
            return call("job_v1_jobs_job_get", job, **options)

        eventually(lambda: poll().phase is models.Phase.RUNNING, 180)
        assert call("scale_v1_jobs_job_scale_post", job, body=models.Scale(ranks=2)).desired_ranks == 2
        eventually(lambda: [row.rank for row in call("ranks_v1_jobs_job_ranks_get", job).items] == [0, 1], 180)
        release_on_one_rank(muster, job, tmp_path)
        result = eventually(lambda: poll(wait=30, until="end").result, 180)
        assert result.weights_sha256 == undisturbed(TINY, epochs=40)["weights_sha256"]
        losses = call("metrics_v1_jobs_job_metrics_get", job, name="loss").items
        assert [point.step for point in losses] == [*range(1, result.steps + 1)]
        assert zipfile.is_zipfile(call("export_v1_jobs_job_export_get", job).payload)
