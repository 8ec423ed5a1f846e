"""Tokenization of the splits of folders and hub datasets."""

import io
import json

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.support.messages import has_code, pattern
from tests.support.servers.mock_hub import serve_hub
from tests.unit.workers.tokens.tokenizing.conftest import TEXTS, format_lines
from tests.unit.workers.tokens.tokenizing.local import read_documents
from workers.common.errors import ProgramError

FILES = {
    "train-1.jsonl": format_lines(TEXTS[:5]),
    "train-2.jsonl": format_lines(TEXTS[5:10]),
    "test.jsonl": format_lines(TEXTS[10:12]),
}


def format_parquet(texts):
    pq.write_table(pa.table({"text": texts}), buffer := io.BytesIO(), row_group_size=2)
    return buffer.getvalue()


def test_a_folder_is_read_whole_unless_a_split_is_named(create_job, encode, tmp_path, capsys):
    create_job(FILES).run()
    assert read_documents(tmp_path / "out") == encode(TEXTS[10:12] + TEXTS[:10])
    (tmp_path / "in/v2").mkdir()
    (tmp_path / "in/train-2.jsonl").rename(tmp_path / "in/v2/train-2.jsonl")
    (tmp_path / "in/latest").symlink_to("v2")
    create_job({}, "slice", split="train[30%:-20%]+train[:1]").run(ranks=2)
    assert read_documents(tmp_path / "slice") == encode(TEXTS[3:8] + TEXTS[:1])
    assert has_code(capsys.readouterr().out, "dataset_unused", count=1, files="test.jsonl")
    (tmp_path / "in/README.md").symlink_to("../blobs/deleted")
    with pytest.raises(ProgramError, match=pattern("tokenize_input_missing")):
        create_job({}, "broken", split="train").run()


def test_named_files_form_one_split(create_job, encode, tmp_path):
    create_job(FILES, inputs=[str(tmp_path / "in/train-*")], split="train[4:6]").run()
    assert read_documents(tmp_path / "out") == encode(TEXTS[4:6])
    create_job({}, "named", inputs=[str(tmp_path / f"in/train-{n}.jsonl") for n in (2, 1)], split="train[4:6]").run()
    assert read_documents(tmp_path / "named") == encode([TEXTS[9], TEXTS[0]])
    with pytest.raises(ProgramError, match=pattern("dataset_no_records")):
        create_job({"a.txt": "a\nb"}, "text", inputs=[str(tmp_path / "in/a.txt")], split="train[:1]").run()


def test_a_line_that_is_no_record_does_not_shift_a_slice(create_job, encode, tmp_path):
    files = {"TRAIN.JSONL": "# exported\n" + format_lines(TEXTS[:4])}
    with pytest.raises(ProgramError, match="line 1"):
        create_job(files, "refused", split="train[50%:]").run()
    assert create_job(files, split="train[50%:]", skip_bad_records=True).run()["skipped_records"] == 1
    assert read_documents(tmp_path / "out") == encode(TEXTS[2:4])


def test_a_skipped_record_has_its_line_in_the_second_slice_of_a_file(create_job, tmp_path):
    files = {"a.jsonl": format_lines(TEXTS[:4]) + '{"id": 5}\n'}
    create_job(files, split="train[:2]+train[3:]", skip_bad_records=True).run()
    assert json.loads((tmp_path / "out/skipped.jsonl").read_text())["line"] == 5


@pytest.mark.slow
def test_a_restart_keeps_the_commit_of_a_hub_dataset(create_job, encode, tmp_path):
    shards = {f"data/train-0000{n}-of-00003.parquet": format_parquet(TEXTS[5 * n : 5 * n + 5]) for n in range(3)}
    with serve_hub() as hub:
        hub.push("datasets/acme/web", shards)
        job = create_job({}, inputs=["acme/web"], split="train[1:8]", part_size=1)
        job.hub = {"HF_ENDPOINT": hub.url}
        job.run_until(1)
        hub.push("datasets/acme/web", dict.fromkeys(shards, format_parquet(TEXTS[20:25])))
        job.run(ranks=2)
    assert read_documents(tmp_path / "out") == encode(TEXTS[1:8])
    assert hub.downloads == [*shards][:2]
