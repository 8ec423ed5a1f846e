"""A job that began under release 6bc8056 keeps the state that its checkpoints hold."""

import json

import msgspec
import pytest

from service.settings import ROOT
from tests.support.ranks.runs import train
from workers import local
from workers.common.local_spec import work_of
from workers.common.messages.reason import kind_of
from workers.common.storage.backends import open_storage
from workers.common.storage.checkpoints.loading import load_newest

pytestmark = [pytest.mark.mindspore, pytest.mark.cluster]


def test_weights_that_slicing_untied_stay_untied_with_a_warning(tmp_path, monkeypatch):
    works = []

    def make_legacy_work(*arguments):
        works.append(msgspec.structs.replace(work_of(*arguments), legacy_numerics=True))
        return works[-1]

    monkeypatch.setattr(local, "work_of", make_legacy_work)
    ended = train(ROOT / "tests/programs/exported", 1, tmp_path, params={"kind": "tied"})
    saved = load_newest(open_storage(works[-1].storage), "local", 100).tensors
    expected = json.loads((ROOT / "tests/migrations/6bc8056/untied-shapes.json").read_text())
    assert {name: list(tensor.shape) for name, tensor in saved.items()} == expected
    assert "heard_untied" in [kind_of(note) for note in ended.reports[0].notes]
