"""Most readers of a lineage stop before a manifest's list of files, which takes megabytes for a large model."""

import json
import random

import pytest

from tests.unit.api.rest.routes.test_checkpoint_traffic import CountingFolder
from workers.common.errors import CorruptFile
from workers.common.storage.checkpoints import lineage
from workers.common.storage.checkpoints.checkpoint import assign
from workers.common.storage.checkpoints.loading import load_newest
from workers.common.storage.checkpoints.verifying import find, find_best_step

WINDOW = 200
PADDING = 100_000


@pytest.fixture
def storage(tmp_path, monkeypatch):
    monkeypatch.setattr(lineage, "SUMMARY_READ_BYTES", WINDOW)
    return CountingFolder(tmp_path)


def describe(step):
    piece = {"key": f"{lineage.save_folder('j', step, 1)}/piece", "size": 0, "tensors": {}, "padding": "x" * PADDING}
    head = {"monitor": {"best": {"step": 1}}, "note": lineage.PIECES_SEPARATOR.decode() * 50}
    return {"kind": "checkpoint", "job": "j", "step": step, "generation": 1, "head": head, "pieces": [piece]}


def publish(storage, *steps):
    for step in steps:
        storage.put(describe(step)["pieces"][0]["key"], b"")
        lineage.publish(storage, "j", describe(step))


def test_only_the_checkpoint_that_is_used_is_read_whole(storage):
    publish(storage, 1, 2, 3)
    assert lineage.seal(storage, "j", 2, 0).ended == 3
    assert (lineage.number_of(storage, "j", 1), find_best_step(storage, "j")) == (1, 1)
    lineage.retire(storage, "j", 2)
    lineage.remove_debris(storage, "j")
    assert storage.bytes_read < PADDING // 2
    assert load_newest(storage, "j", 4).step == 3
    assert find(storage, "j", 1).manifest == describe(1)
    assert storage.bytes_read < 2.5 * PADDING


@pytest.mark.parametrize(
    "encode", [lineage.encode_manifest, lambda body: json.dumps(body, sort_keys=True).encode()], ids=["new", "0.4.0"]
)
def test_a_summary_is_the_manifest_without_its_files(storage, encode):
    body = describe(1)
    storage.put(lineage.key("j", 1), encode(body))
    assert json.loads(storage.read(lineage.key("j", 1))) == body
    del body["pieces"]
    assert lineage.read_summaries(storage, "j") == [lineage.Checkpoint(1, 1, 1, body)]


def test_a_manifest_that_is_torn_after_its_summary_is_skipped(storage):
    publish(storage, 1, 2)
    storage.replace(lineage.key("j", 2), [lineage.encode_manifest(describe(2))[:-10]])
    storage.put("jobs/j/frozen/weight", b"")
    with pytest.raises(CorruptFile):
        lineage.read_manifest(storage, "j", lineage.read_summaries(storage, "j")[-1])
    loaded = load_newest(storage, "j", 3)
    assert (loaded.step, len(loaded.skipped), find(storage, "j", None).step) == (1, 1, 1)
    lineage.remove_debris(storage, "j")
    assert storage.list("jobs/j/frozen")


@pytest.mark.parametrize("field", [{"job": "other"}, {"step": "1"}, {"generation": 1 << 40}, {"head": 1}])
def test_an_invalid_summary_gives_way_to_the_later_keys_that_the_gateway_has_validated(storage, field):
    body = describe(1)
    data = lineage.encode_manifest(body | field)[:-1] + b"," + json.dumps(body).encode()[1:]
    storage.put(lineage.key("j", 1), data)
    del body["pieces"]
    assert lineage.read_summaries(storage, "j") == [lineage.Checkpoint(1, 1, 1, body)]


def test_each_tensor_goes_to_the_first_of_the_least_loaded_writers():
    draw = random.Random(0)
    sizes = {f"w{index}": draw.randrange(4) for index in range(200)}
    expected = [[] for _ in range(7)]
    for name in sorted(sizes, key=lambda name: (-sizes[name], name)):
        min(expected, key=lambda names: sum(map(sizes.get, names))).append(name)
    assert assign(sizes, 7) == expected
