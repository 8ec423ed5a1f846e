"""A rank's part in the conformance check, without ranks."""

import threading
from types import SimpleNamespace

import pytest

from service.settings import ROOT
from workers.common.local_spec import read_spec, validate, work_of
from workers.common.storage.folder import FolderStorage
from workers.common.wire.protocol import Layout
from workers.conformance import checker, recordings

pytestmark = [pytest.mark.mindspore]
CODE = ROOT / "tests" / "programs" / "two_faced"


def test_a_regroup_does_not_wait_while_the_reference_runs(tmp_path, monkeypatch):
    work = work_of(validate(read_spec(CODE) | {"conformance": "on"}), CODE, 0, str(tmp_path))
    storage = FolderStorage(tmp_path)
    recordings.put_rank_recording(
        storage, recordings.locate_recording(work.job, Layout(), 1), 0, recordings.RankRecording([], []), []
    )
    running = threading.Event()
    regrouped = threading.Event()
    waited_in_vain = []

    def run_reference(*arguments):
        running.set()
        waited_in_vain.append(not regrouped.wait(20))
        return recordings.skip(recordings.name_layout(Layout()), "a test")

    monkeypatch.setattr(checker, "check_recording", run_reference)
    monkeypatch.setattr(checker, "LOOKUP_SECONDS", 60)
    monkeypatch.setattr(checker, "create_recorder", lambda *arguments: None)
    step = SimpleNamespace(model=SimpleNamespace(mesh=SimpleNamespace(mesh_position=0, layout=Layout())))
    check = checker.Checker(work, None, storage, lambda text: None)
    check.enter(step, 2, range(1), is_restart=False)
    with check.recording(0):
        assert running.wait(20)
    check.enter(step, 3, range(1), is_restart=False)
    regrouped.set()
    check.conclude(lambda: None)
    assert waited_in_vain == [False]


def test_no_further_gradients_are_needed_once_the_layout_has_a_verdict(tmp_path, monkeypatch):
    work = work_of(validate(read_spec(CODE) | {"conformance": "on"}), CODE, 0, str(tmp_path))
    storage = FolderStorage(tmp_path)
    monkeypatch.setattr(checker, "LOOKUP_SECONDS", 60)
    monkeypatch.setattr(checker, "create_recorder", lambda *arguments: SimpleNamespace(needs_all_gradients=True))
    step = SimpleNamespace(model=SimpleNamespace(mesh=SimpleNamespace(mesh_position=0, layout=Layout(optimizer=2))))

    def needs_all_gradients():
        check = checker.Checker(work, None, storage, lambda text: None)
        check.enter(step, 1, range(1), is_restart=False)
        return check.needs_all_gradients

    assert needs_all_gradients()
    recordings.put_verdict(storage, work.job, recordings.skip(recordings.name_layout(Layout()), "a test"))
    assert not needs_all_gradients()


def test_a_script_is_recorded_again_if_release_0_6_0_has_recorded_its_passes(tmp_path, monkeypatch):
    spec = {"script": ["train.py"], "elastic": True, "conformance": "on"}
    work = work_of(validate(spec), ROOT / "tests" / "conformance" / "script", 0, str(tmp_path))
    storage = FolderStorage(tmp_path)
    old = recordings.RankRecording([], [recordings.StepRecord(0, [], [])])
    recordings.put_rank_recording(storage, recordings.locate_recording(work.job, Layout(), 1), 0, old, [])
    checked = []

    def run_reference(work, recording, parts):
        checked.append(recording)
        return recordings.skip(recordings.name_layout(Layout()), "a test")

    script = recordings.ScriptRecording(5, 9, 9, True, [[]], [{}], {})
    recorder = SimpleNamespace(
        finish=lambda: recordings.RankRecording([], [], script=script), file=recordings.WeightsFile()
    )
    monkeypatch.setattr(checker, "check_recording", run_reference)
    monkeypatch.setattr(checker, "ScriptRecorder", lambda *arguments, has_state: recorder)
    mesh = SimpleNamespace(mesh_position=0, layout=Layout())
    check = checker.Checker(work, None, storage, lambda text: None)
    check.enter(
        SimpleNamespace(model=SimpleNamespace(mesh=mesh), locate_rank=lambda: (0, 1)), 2, range(1), is_restart=True
    )
    check.flush(lambda: None)
    check.conclude(lambda: None)
    assert checked == [recordings.locate_recording(work.job, Layout(), 2)]
    assert recordings.list_recordings(storage, work.job) == []
