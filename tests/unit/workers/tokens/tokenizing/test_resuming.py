"""The output of `muster tokenize` on any ranks and after failures, and what it refuses to touch."""

import json
import threading
from pathlib import Path

import pytest

from tests.support.datasets.token_sources import read_catalog
from tests.support.eventually import eventually
from tests.support.messages import pattern
from tests.support.servers.s3_server import BUCKET, run_moto
from tests.unit.workers.tokens.tokenizing.conftest import TEXTS, format_lines
from tests.unit.workers.tokens.tokenizing.fixtures import write_chat_tokenizer
from tests.unit.workers.tokens.tokenizing.local import read_documents, read_tree
from workers.common.errors import ProgramError
from workers.common.wire.activity import Activity
from workers.tokens.stores import FileSystem
from workers.tokens.tokenizing.inputs import choose_unit_size
from workers.tokens.tokenizing.output import Output

pytestmark = pytest.mark.slow
FILES = {"a.jsonl": format_lines(TEXTS), **{f"small/{index:02}.txt": text for index, text in enumerate(TEXTS[:40])}}


@pytest.fixture
def job(create_job):
    return create_job(FILES, part_size=4096)


@pytest.fixture
def out(job):
    return Path(job.settings.output)


def list_versions(folder):
    return {path.name: path.stat().st_ino for path in folder.glob("*.bin") if path.with_suffix(".json").exists()}


def are_kept(folder, versions):
    return {name for name, version in versions.items() if (folder / name).stat().st_ino == version}


def test_output_is_identical_on_any_ranks_and_after_kills(tmp_path, create_job, job, out, encode):
    create_job({}, "plain", part_size=4096).run()
    expected = read_tree(tmp_path / "plain")
    assert read_documents(tmp_path / "plain") == encode(TEXTS + TEXTS[:40])
    others = {name for name in expected if not name.endswith((".bin", ".idx"))}
    assert others == {"manifest.json", "tokenizer/tokenizer.json", "tokenizer/tokenizer_config.json"}
    create_job({}, "many", part_size=4096).run(16)
    assert read_tree(tmp_path / "many") == expected
    job.run_until(1)
    job.run_until(3)
    with pytest.raises(ProgramError, match=pattern("tokens_unfinished")):
        read_catalog([str(out)], {})
    finished = list_versions(out)
    (out / ".part-00001.bin.0123456789ab.staging").write_text("of a killed write")
    counts = job.run(3)
    assert job.reports[0][:2] == (len(finished), len(list(out.glob("*.bin"))))
    assert len(are_kept(out, finished)) == len(finished) >= 3
    assert read_tree(out) == expected
    assert sum(file.tokens for file in read_catalog([str(out)], {}).files) == counts["tokens"]


def test_a_kill_at_any_write_is_resumed(tmp_path, create_job, monkeypatch):
    files = {"a.jsonl": format_lines(TEXTS[:2]) + "bad\n", "b.txt": "b " * 600}
    create_job(files, "plain", part_size=1024, skip_bad_records=True).run()
    remaining = [-1]

    def kill_before(change):
        def wrapper(*arguments):
            remaining[0] -= 1
            if remaining[0] == 0:
                raise KeyboardInterrupt
            change(*arguments)

        return wrapper

    monkeypatch.setattr(FileSystem, "write", kill_before(FileSystem.write))
    monkeypatch.setattr(FileSystem, "delete", kill_before(FileSystem.delete))
    for count in range(1, 15):  # the marker, the tokenizer, two parts, the two lists, and three deletions
        job = create_job({}, f"out-{count}", part_size=1024, skip_bad_records=True)
        remaining[0] = count
        with pytest.raises(KeyboardInterrupt):
            job.run()
        job.run()
        assert read_tree(tmp_path / f"out-{count}") == read_tree(tmp_path / "plain"), count


def test_other_ranks_take_over_the_share_of_a_slow_one(job, out):
    slow = []
    others_are_done = threading.Event()
    lock = threading.Lock()

    def enter(activity, number):
        with lock:
            slow[:] = slow or [threading.get_ident()] * (activity is Activity.EVALUATE)
        if slow == [threading.get_ident()] and not others_are_done.is_set():
            assert others_are_done.wait(60)
            slow.append(len(list(out.glob("part-*.json"))))
        elif slow and activity is Activity.GATHER and any(out.glob("part-*.json")):
            others_are_done.set()

    job.run(2, enter)
    assert slow[1] == job.reports[-1][1] - 1 > 4


def test_each_batch_is_a_sign_of_progress(create_job, monkeypatch):
    monkeypatch.setattr("workers.tokens.tokenizing.encoding.BATCH_CHARACTERS", 1)
    entered = []
    create_job(FILES).run(enter=lambda *activity: entered.append(activity))
    assert len(set(entered)) > len(TEXTS) + 40


def test_the_same_command_resumes_and_then_changes_nothing(job, out):
    job.run_until(3)
    finished = list_versions(out)
    counts = job.resubmit().run()
    assert len(are_kept(out, finished)) == len(finished) >= 3
    versions = {path: path.stat().st_ino for path in out.rglob("*")}
    assert job.resubmit().resubmit().run(2) == counts
    assert {path: path.stat().st_ino for path in out.rglob("*")} == versions
    (out / "part-00001.bin").write_bytes(b"")
    with pytest.raises(ProgramError, match=pattern("tokenize_output_damaged", part="part-00001")):
        job.resubmit().resubmit().resubmit().run()


@pytest.mark.parametrize("name", ["a.jsonl", "small/39.txt", "small/new.txt"])
def test_an_input_that_changes_midway_is_refused_and_then_redone(tmp_path, create_job, job, out, name):
    changed = tmp_path / "in" / name

    def change_once(activity, number):
        if len(list(out.glob("part-*.json"))) >= 3 and not changes:
            changes.append(changed.write_text(format_lines(TEXTS[:9]) if name == "a.jsonl" else "changed"))

    changes = []
    with pytest.raises(ProgramError, match=str(changed)):
        job.run(enter=change_once)
    with pytest.raises(ProgramError, match=pattern("tokenize_input_changed", files=str(changed))):
        job.run()
    assert not (out / "manifest.json").exists()
    job.resubmit().run()
    create_job({}, "plain", part_size=4096).run()
    assert read_tree(out) == read_tree(tmp_path / "plain")


def test_a_tokenizer_that_changes_midway_is_refused(tmp_path, create_job):
    folder = tmp_path / "changing"
    write_chat_tokenizer(folder)
    job = create_job(FILES, part_size=4096, tokenizer=str(folder))
    job.run_until(1)
    write_chat_tokenizer(folder, adds_bos=True)
    with pytest.raises(ProgramError, match=pattern("tokenize_input_changed", files=str(folder))):
        job.run()


def test_parts_are_kept_when_skipping_is_turned_on_but_not_off(create_job, tmp_path):
    job = create_job({"a.jsonl": "bad\n" + format_lines(TEXTS[:3]), "b.txt": "b " * 900}, part_size=1024)
    with pytest.raises(ProgramError, match=pattern("text_bad_record")):
        job.run()
    skipping = job.resubmit(skip_bad_records=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("workers.tokens.tokenizing.output.Output.finish", lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            skipping.run()
    assert skipping.reports[0][0] == 1
    with pytest.raises(ProgramError, match=pattern("text_bad_record")):
        skipping.resubmit(skip_bad_records=False).run()


@pytest.mark.parametrize("name", ["notes.txt", "part-00000.bin", "manifest.json", "unfinished.json", "tokenizer/a"])
def test_an_output_with_other_files_is_refused_and_untouched(job, out, name):
    (out / name).parent.mkdir(parents=True)
    (out / name).write_text("{}")
    with pytest.raises(ProgramError, match=pattern("tokenize_output_not_empty", files=name)):
        job.run()
    assert read_tree(out) == {name: b"{}"}


def test_another_dataset_is_refused_and_untouched(tmp_path, job, out):
    changes = [{"end_token": "1"}, {"column": "id"}, {"inputs": [str(tmp_path / "in/small")]}]
    for advance, code in ((lambda: job.run_until(1), "tokenize_other_unfinished"), (job.run, "tokenize_other_dataset")):
        advance()
        before = read_tree(out)
        for number, change in enumerate(changes):
            other = job.resubmit(**change)
            other.id = f"{code}-{number}"
            with pytest.raises(ProgramError, match=pattern(code, output=str(out))):
                other.run()
        assert read_tree(out) == before


def test_a_rank_that_starts_after_the_last_part_does_not_fail_the_job(job, out, encode, monkeypatch):
    copy_tokenizer = Output.copy_tokenizer

    def copy_late(*arguments):
        eventually(lambda: not (out / "unfinished.json").exists())
        copy_tokenizer(*arguments)

    monkeypatch.setattr(Output, "copy_tokenizer", copy_late)
    job.run(2)
    assert read_documents(out) == encode([*TEXTS, *TEXTS[:40]])


@pytest.mark.parametrize("code", ["tokenize_taken_over", "tokenize_output_unseen"])
def test_a_job_stops_writing_once_the_output_is_not_its_own(job, out, code):
    def interfere(activity, number):
        marker = out / "unfinished.json"
        if code == "tokenize_output_unseen":
            marker.unlink(missing_ok=True)
        elif (content := json.loads(marker.read_text()))["job"] != "newer":  # once, before the upload thread reads it
            marker.write_text(json.dumps(content | {"job": "newer"}))

    with pytest.raises(ProgramError, match=pattern(code)):
        job.run(enter=interfere)
    assert not any(out.glob("part-*"))


def test_s3_inputs_and_output_give_the_same_parts(tmp_path, create_job):
    files = dict(list(FILES.items())[:4])
    create_job(files, part_size=16384).run()
    job = create_job({}, "remote", inputs=[f"s3://{BUCKET}/in"], part_size=16384).resubmit(output=f"s3://{BUCKET}/out/")
    with run_moto() as server, server.connect() as client:
        for name, text in files.items():
            client.put_object(Bucket=BUCKET, Key=f"in/{name}", Body=text.encode())
        job.environment = server.job_variables()
        job.run(2)
        listed = [item["Key"] for item in client.list_objects_v2(Bucket=BUCKET, Prefix="out")["Contents"]]
        found = {key[4:]: client.get_object(Bucket=BUCKET, Key=key)["Body"].read() for key in listed}
    expected = read_tree(tmp_path / "out")
    assert json.loads(found.pop("manifest.json"))["parts"] == json.loads(expected.pop("manifest.json"))["parts"]
    assert found == expected


def test_units_grow_with_the_corpus():
    assert [choose_unit_size(1 << power) >> 20 for power in (0, 24, 30, 40, 50)] == [1, 1, 8, 256, 512]
