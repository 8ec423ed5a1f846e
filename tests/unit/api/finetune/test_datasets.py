"""Fine-tuning data by hub id or folder, with the real hub client and a hub on loopback."""

import json
import re
from dataclasses import replace

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from api import client
from api.cli import sweeps
from api.finetune import preflight
from api.finetune.resuming import list_changed_options
from api.rest.routes.finetune import _check_files
from tests.support.datasets.tiny_chat_model import write_model
from tests.support.messages import has_code, pattern
from tests.support.servers.mock_hub import replace_hub_variables, serve_hub
from tests.unit.api.finetune.test_finetune import run_dry, sdk  # noqa: F401 - a fixture
from workers.common.errors import ProgramError
from workers.common.jobfolder import packing
from workers.common.spec.model import JobSpec
from workers.common.storage.checkpoints.lineage import copy_inputs
from workers.common.wire.hub_access import HubAccess
from workers.program import Context
from workers.recipes.finetune import FOLDER
from workers.text.dataset import TextOptions, load_dataset
from workers.text.loader import select_data
from workers.weights.pretrained.datasets import HubDataset
from workers.weights.pretrained.hub import ModelSource

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:You should not use the 'timeout' argument")]
CARD = "\ufeff---\r\nconfigs:\r\n- {config_name: en, data_dir: en}\r\n- {config_name: zh, data_dir: zh}\r\n---\r\n"


def format_records(start, stop):
    return "".join(json.dumps({"prompt": f"Q{n}", "completion": "A"}) + "\n" for n in range(start, stop)).encode()


FILES = {
    "README.md": CARD.encode(),
    "en/train-1.jsonl": format_records(0, 10),
    "en/train-2.jsonl": format_records(10, 20),
    "en/test.jsonl": format_records(20, 23),
    "zh/train.jsonl": format_records(30, 40),
}


@pytest.fixture(autouse=True)
def hub(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MUSTER_HOME", str(tmp_path / "home"))
    monkeypatch.setenv("MUSTER_DATA_CACHE", str(tmp_path / "data-cache"))
    write_model(tmp_path / "base")
    for name, content in FILES.items():
        (path := tmp_path / "qa" / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
    with serve_hub() as server:
        replace_hub_variables(monkeypatch, HF_ENDPOINT=server.url, HF_HOME=tmp_path / "cache")
        yield server


@pytest.fixture
def access(hub, tmp_path):
    return HubAccess({"HF_ENDPOINT": hub.url, "HF_HOME": str(tmp_path / "cache")})


def select_names(access, base, name, split=None):
    paths, *_ = select_data(ModelSource(access), {}, Context(0, {}, base), name, (), TextOptions(32, split=split))
    return [path.name for path in paths]


def test_a_folder_uploads_only_its_splits_and_names_the_other_files(sdk):  # noqa: F811
    done = sdk.finetune("base", "qa", dataset_config="en", split="train[40%:60%]", eval_split="test[1:]", dry_run=True)
    assert sorted(done["spec"]["data"]) == sorted(f"qa/{name}" for name in FILES if not name.startswith("zh"))
    assert done["spec"]["params"]["data"] == ["qa"]
    preview = done["preview"]
    assert (preview["counts"]["train_samples"], preview["counts"]["validation_samples"]) == (4, 2)
    assert "Q8" in preview["sample"][0]["text"]
    assert has_code(preview["notes"][0]["text"], "dataset_files", files="en/train-1.jsonl, en/train-2.jsonl")
    assert has_code(done["warnings"][-1], "dataset_unused", files="zh/train.jsonl")
    done = sdk.finetune("base", "qa/en", validation_data="qa/en", dry_run=True)
    assert not any(has_code(warning, "dataset_unused") for warning in done["warnings"])


def test_a_clone_cannot_select_files_that_were_not_uploaded(sdk):  # noqa: F811
    done = sdk.finetune("base", "qa", dataset_config="en", split="train[:9]")
    params = done["spec"]["params"]
    assert sdk.clone(done["id"], {"params": params | {"split": "train[:15]"}})["id"]
    for change in ({"split": "all"}, {"dataset_config": "zh"}, {"eval_split": "test"}):
        with pytest.raises(client.MusterError, match=pattern("dataset_not_uploaded", name="qa")):
            sdk.clone(done["id"], {"params": params | change})
    with pytest.raises(client.MusterError, match=pattern("dataset_not_uploaded", name="qa")):
        sdk.submit_sweep({"job": done["id"], "space": {"params.split": ["train", "all"]}}, dry_run=True)
    done = sdk.finetune("base", "qa/zh/train.jsonl", validation_data="qa/en")
    with pytest.raises(client.MusterError, match=pattern("dataset_not_uploaded", name="validation_data/en")):
        sdk.clone(done["id"], {"params": done["spec"]["params"] | {"eval_split": "all"}})


def test_a_shard_without_rows_is_passed_over(access, tmp_path):
    (tmp_path / "spark").mkdir()
    for name, texts in {"a": [], "b": ["text"]}.items():
        pq.write_table(pa.table({"text": pa.array(texts, pa.string())}), tmp_path / f"spark/{name}.parquet")
    assert select_names(access, tmp_path, "spark") == ["b.parquet"]


@pytest.mark.parametrize("split", ["train", "train[:5]"])
@pytest.mark.parametrize(
    "files",
    [
        {"a.csv": "text\n", "b.csv": "text\nx\n"},
        {"a.json": "", "b.json": '{"text": "x"}'},
        {"README.md": "---\nconfigs: [{config_name: c, data_files: '*'}]\n---", "LICENSE.txt": "x", "b.csv": "text\nx"},
    ],
)
def test_empty_shards_and_files_of_another_format_are_not_read(files, split, access, tmp_path):
    (tmp_path / "set").mkdir()
    for name, text in files.items():
        (tmp_path / "set" / name).write_text(text)
    assert select_names(access, tmp_path, "set", split) == [max(files)]


def test_a_slice_reports_a_shard_of_which_no_line_can_be_parsed(access, tmp_path):
    (tmp_path / "qa/en/train-1.jsonl").write_text("{'prompt': 'Q'}\n" * 2)
    with pytest.raises(ProgramError, match=r"train-1\.jsonl, line 1"):
        select_names(access, tmp_path, "qa/en", "train[:5]")


def test_a_listing_cannot_name_a_file_outside_the_cache(hub, access, tmp_path):
    names = [str(tmp_path / "qa/en/test.jsonl"), "../../../../../qa/en/test.jsonl"]
    hub.push("datasets/acme/qa", dict.fromkeys(names, b"{}"))
    dataset = HubDataset(ModelSource(access), "acme/qa")
    for name in names:
        with pytest.raises(ProgramError, match=pattern("file_name_outside")):
            dataset.fetch([name])


def test_a_dry_run_downloads_only_the_files_of_its_slice(hub, monkeypatch):
    commit = hub.push("datasets/acme/qa", FILES)
    hub.tokens["datasets/acme/qa"] = "granted"
    line = "base acme/qa --dataset-config en --split train[2:9] --validation-data qa"
    assert has_code(run_dry(line).output, "dataset_gated")
    monkeypatch.setenv("HF_TOKEN", "granted")
    output = run_dry(f"{line} --json").stdout
    counts = json.loads(output)["preview"]["counts"]
    assert (counts["train_samples"], counts["validation_samples"]) == (7, 3)
    assert f"acme/qa@{commit}" in output
    assert hub.downloads == ["README.md", "en/train-1.jsonl"]
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    assert run_dry(f"{line} --json").stdout == output
    assert has_code(run_dry("base acme/qa --dataset-config en").output, "dataset_offline"), "one shard is no split"
    monkeypatch.setattr(preflight, "MAX_DATASET_BYTES", 100)
    assert has_code(run_dry(line).output, "dataset_unchecked")


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("qaa", pattern("dataset_similar_path", path="qa")),
        ("qa/em", pattern("dataset_no_path")),
        ("q/train.jsonl", pattern("dataset_no_path")),
        ("qa/en --validation-data held.jsonl", pattern("dataset_no_path")),
        ("clone", pattern("text_lfs_pointer")),
        ("saved", pattern("text_arrow")),
        ("qa", pattern("dataset_needs_config", configs="en, zh")),
        ("qa/en qa/en/test.jsonl", pattern("dataset_repeated")),
        ("qa/en/test.jsonl --dataset-config en", pattern("dataset_config_for_files")),
        ("acme/qa --split 1000:", pattern("dataset_split_invalid")),
        ("qa/en --eval-split test --validation 0.1", "--validation is 0.1"),
    ],
)
def test_a_mistake_is_refused_without_a_request(line, message, hub, tmp_path):
    for name, content in {"clone/a.parquet": b"version https://git-lfs", "saved/a.arrow": b"\xff" * 4}.items():
        (tmp_path / name).parent.mkdir()
        (tmp_path / name).write_bytes(content)
    result = run_dry(f"base {line}")
    assert result.exit_code
    assert re.search(message, result.output)
    assert hub.requests == []


def test_a_slice_gives_the_samples_of_a_file_with_those_records(access, tmp_path):
    def read(name, split):
        options = TextOptions(32, pack=False, split=split)
        paths, _, options, _ = select_data(ModelSource(access), {}, Context(0, {}, tmp_path), name, (), options)
        return [ids.tolist() for ids, _, _ in load_dataset(paths, tmp_path / "base", options).train]

    for start, stop in ((3, 12), (4, 13)):  # the second must not get the first one's cache entry
        (tmp_path / "part.jsonl").write_bytes(format_records(start, stop))
        assert read("qa/en", f"train[{start}:{stop}]") == read("part.jsonl", None)


def test_a_clone_reads_the_commit_that_its_source_has_pinned(sdk, bench, hub, access, tmp_path, monkeypatch):  # noqa: F811
    def pin(job):
        return HubDataset(ModelSource(access, None, bench.storage, job), "acme/qa").snapshot.commit

    first = hub.push("datasets/acme/qa", {"train.jsonl": format_records(0, 9)})
    bench.app.state.backend = replace(bench.app.state.backend, hub=access)
    monkeypatch.setattr(client, "LARGE_UPLOAD_BYTES", 0)  # the options are then first checked without the upload
    assert sdk.finetune("base", "acme/qa", validation_data="qa/en/test.jsonl", dry_run=True)["preview"]["counts"]
    done = sdk.finetune("base", "acme/qa")
    assert (done["spec"]["params"]["data"], done["preview"]["counts"]["records"]) == (["acme/qa"], 9)
    assert pin(done["id"]) == first
    (tmp_path / "sweep.yaml").write_text("finetune: {model: base, data: acme/qa, validation_data: acme/qa}\nspace: {}")
    params = sweeps._read_sweep(sdk, tmp_path / "sweep.yaml", None, [])[0]["job"]["params"]
    assert [*params["data"], params["validation_data"]] == [f"acme/qa@{first}"] * 2
    copy_inputs(bench.storage, done["id"], "resumed")
    second = hub.push("datasets/acme/qa", {"qa.py": b"raise SystemExit"})
    assert [pin(job) for job in (done["id"], sdk.clone(done["id"], {})["id"], "new")] == [first, first, second]
    assert pin("resumed") == first
    resumed = JobSpec.model_validate(done["spec"] | {"start_from": {"job": done["id"]}})
    assert _check_files(resumed, {}, bench.app.state.backend, "default").counts["records"] == 9
    with pytest.raises(ProgramError, match=pattern("dataset_script", file="qa.py")):
        HubDataset(ModelSource(access, None, bench.storage, "new"), "acme/qa").open(None)
    assert hub.downloads == ["train.jsonl"]


def test_a_resumed_job_must_keep_its_split_and_the_content_of_its_folder():
    def create_spec(digest, split):
        return {"params": {"model": "m", "data": ["qa"], "split": split}, "data": {"qa/train.jsonl": digest}}

    code = packing.pack(FOLDER)[1]
    assert list_changed_options(create_spec("1", "train"), create_spec("2", "train[:9]"), code) == ["data", "split"]
