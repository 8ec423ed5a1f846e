"""Jobs on rows that TRL has packed have TRL's loss, unless they continue a checkpoint of release 0.6.0."""

import json
from types import SimpleNamespace

import pytest

from tests.numerics.recipes.test_finetune import FIXTURES, PROGRAM
from tests.support.messages import has_code
from tests.support.ranks.runs import resume_training, train
from workers.common.storage.checkpoints.lineage import encode_manifest, key, read_lineage
from workers.common.storage.folder import FolderStorage
from workers.text.loader import inherit_legacy_reading

pytestmark = pytest.mark.mindspore
PACKED = FIXTURES / "packed"


def describe_job(data, **spec):
    params = {"model": str(FIXTURES / "qwen3"), "data": str(data), "validation": 0, "pack": False, "kernels": 1}
    return {"params": params, "eval_on_start": False, "shard_batch": 1} | spec


@pytest.mark.parametrize("strategy", ["bfd", "bfd_split", "wrapped"])
def test_the_first_loss_is_that_of_trl(tmp_path, strategy):
    spec = describe_job(PACKED / f"{strategy}.jsonl", epochs=1, shards=16)
    [report] = train(PROGRAM, 1, tmp_path, **spec).reports
    expected = json.loads((PACKED / "losses.json").read_bytes())[strategy]
    assert (report.step, report.metrics["loss"]) == (1, pytest.approx(expected, rel=1e-5))


def test_a_job_of_an_earlier_release_keeps_its_samples_through_later_checkpoints(tmp_path):
    """Release 0.6.0 read each row as if it had no `seq_lengths`, and wrote numerics version 6."""
    data = tmp_path / "rows.jsonl"
    rows = map(json.loads, (PACKED / "bfd.jsonl").read_text().splitlines())
    data.write_text("".join(f"{json.dumps(row | {'seq_lengths': None})}\n" for row in rows))
    spec = describe_job(data, epochs=2, shards=2, checkpoint={"every_steps": 1, "keep": 99})
    [expected] = train(PROGRAM, 1, tmp_path / "run", **spec).reports
    data.write_bytes((PACKED / "bfd.jsonl").read_bytes())
    storage = FolderStorage(tmp_path / "run" / "storage")
    for entry in read_lineage(storage, "local"):
        entry.manifest["head"]["class"]["rules"] = "6"
        storage.place(key("local", entry.number)).write_bytes(encode_manifest(entry.manifest))

    [report] = resume_training(PROGRAM, 1, tmp_path / "run", 2, **spec)

    assert (report.restored.step, report.result.weights_sha256) == (1, expected.result.weights_sha256)
    assert has_code("\n".join(report.notes), "text_rows_not_split")
    for numeric_class, is_legacy in ((report.numeric_class, True), (expected.numeric_class, False)):
        entry.manifest["head"]["class"] = numeric_class
        storage.place(key("local", entry.number)).write_bytes(encode_manifest(entry.manifest))
        assert inherit_legacy_reading(storage, SimpleNamespace(job="local"), {}) == is_legacy
