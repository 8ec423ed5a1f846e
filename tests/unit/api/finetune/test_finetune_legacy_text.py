"""The preflight of a job with `start_from` reads text as its ranks will."""

import json
from types import SimpleNamespace

import pytest

from api.finetune.request import FinetuneRequest, build_spec
from api.rest.routes import finetune as route
from tests.support.datasets.tiny_chat_model import write_model
from workers.common.spec.validation import SpecDraft
from workers.common.storage.checkpoints.lineage import Checkpoint
from workers.common.storage.folder import FolderStorage
from workers.common.wire.hub_access import HubAccess


@pytest.mark.slow
@pytest.mark.parametrize(("rules", "records", "code"), [("6", 8, "text_rows_not_split"), ("7", 16, "text_rows_split")])
def test_packed_rows_are_split_unless_the_source_keeps_them_whole(tmp_path, monkeypatch, rules, records, code):
    row = json.dumps({"input_ids": [3, 4, 5, 6], "seq_lengths": [2, 2]})
    (path := tmp_path / "rows.jsonl").write_text(f"{row}\n" * 8)
    spec = build_spec(FinetuneRequest(model=str(write_model(tmp_path / "model")), data={path.name: "0" * 64}))
    spec |= {"bundle": "0" * 64, "start_from": {"job": "source"}}
    checkpoint = Checkpoint(1, 1, 5, {"head": {"class": {"rules": rules}}})
    monkeypatch.setattr(route, "read_summaries", lambda _, job: {"source": [checkpoint]}[job])
    back = SimpleNamespace(isolation=None, storage=FolderStorage(tmp_path), hub=HubAccess(), is_one_machine=True)
    report = route._check_files(SpecDraft.of(spec).fields, {path.name: path}, back, "default")
    assert report.counts["records"] == records
    assert code in [note.parts["kind"] for note in report.notes]
