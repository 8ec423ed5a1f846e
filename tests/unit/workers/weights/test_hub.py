"""Model lookup, revision pinning and the node cache, against a hub on loopback."""

import json
import re
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from safetensors.numpy import save

from service.install.commands import service_environment
from service.settings import Settings
from tests.support.eventually import eventually
from tests.support.messages import has_code, pattern
from tests.support.servers.mock_hub import replace_hub_variables, serve_hub
from workers.common.errors import HubUnavailable, ProgramError
from workers.common.messages.reason import Reason, error_code, kinds_in
from workers.common.storage.checkpoints.lineage import Checkpoint, branch
from workers.common.storage.folder import FolderStorage
from workers.common.wire.hub_access import read_hub_access
from workers.common.wire.progress import STARTUP, Progress
from workers.host.environment import environment
from workers.program import Context
from workers.rank_hooks import RankHooks
from workers.weights.huggingface.declaration import HuggingFace
from workers.weights.huggingface.metadata import load_metadata, resolve_metadata
from workers.weights.pretrained.files import has_safetensors
from workers.weights.pretrained.hub import ModelSource
from workers.weights.pretrained.snapshots import HubSnapshot, Repository

pytestmark = pytest.mark.slow
MODEL = "acme/tiny"
WEIGHTS = "model.safetensors"
INDEX = "model.safetensors.index.json"
SHARD = "model-00001-of-00001.safetensors"
FILES = {"chat_template.jinja": b"t", "config.json": b"{}", WEIGHTS: b"first"}
UNUSED = {name: name.encode() for name in ("modeling.py", "pytorch_model.bin", "onnx/config.json", "x.safetensors")}


@pytest.fixture
def hub():
    with serve_hub() as server:
        yield server


@pytest.fixture
def source(hub, tmp_path):
    def create(node="a", job="job", **variables):
        access = read_hub_access({"HF_ENDPOINT": hub.url, "HF_HOME": str(tmp_path / node)} | variables)
        return ModelSource(access, tmp_path, FolderStorage(tmp_path / "storage"), job)

    return create


def read_files(model):
    return {path.name: path.read_bytes() for path in model.folder.iterdir()}


def test_a_job_and_its_continuation_keep_their_commit_when_the_branch_moves(hub, source):
    first = hub.push(MODEL, FILES | UNUSED)
    assert source().fetch(MODEL).revision == first
    second = hub.push(MODEL, FILES | {WEIGHTS: b"second"})
    assert read_files(source(node="b").fetch(MODEL)) == FILES
    assert source(job="new").fetch(MODEL).revision == second

    hub.requests.clear()
    manifest = {"job": "job", "step": 1, "pieces": [], "head": {}}
    branch(source().storage, Checkpoint(1, 1, 1, manifest), "resumed")
    assert source(job="resumed").fetch(MODEL).revision == first
    assert hub.requests == []


def test_a_configuration_and_tokenizer_need_no_weights_and_stay_usable_offline(hub, source):
    files = dict.fromkeys(("config.json", "tokenizer.json", "tokenizer_config.json"), b"{}")
    hub.push(MODEL, files | {"pytorch_model.bin": b"pickle"})
    context = Context(0, {}, source().base, RankHooks(fetch_metadata=source().fetch_metadata))
    assert read_files(context.pretrained(MODEL, weights=False)) == files
    assert read_files(source(job="new", HF_HUB_OFFLINE="1").fetch_metadata(MODEL)) == files
    with pytest.raises(ProgramError, match=pattern("hub_offline")):
        source(HF_HUB_OFFLINE="1").fetch(MODEL)


def test_a_mirror_serves_the_weights_unless_the_node_enables_xet(hub, source):
    hub.push(MODEL, FILES)
    assert read_files(source().fetch(MODEL)) == FILES
    assert hub.xet.requests == []
    with pytest.raises(HubUnavailable):
        source(node="b", HF_HUB_DISABLE_XET="0").fetch(MODEL)
    assert hub.xet.requests != []


def test_a_jobs_own_downloads_use_the_nodes_mirror_or_its_own(hub, tmp_path):
    hub.push(MODEL, FILES)
    mirror = {"HF_ENDPOINT": hub.url}
    cache = {"HF_HOME": str(tmp_path)}
    variables = environment(mirror, cache, "mark")
    assert variables["HF_ENDPOINT"] == hub.url
    assert environment({"HF_ENDPOINT": f"{hub.url}/other"}, mirror | cache, "mark") == variables
    code = f"import huggingface_hub; huggingface_hub.hf_hub_download({MODEL!r}, {WEIGHTS!r})"
    subprocess.run([sys.executable, "-c", code], env=variables, check=True)
    assert (hub.downloads, hub.xet.requests) == ([WEIGHTS], [])


def test_mirror_variables_omit_the_password_and_leave_hugging_face_alone():
    mirror = read_hub_access({"HF_ENDPOINT": "https://ada:hidden@mirror.example/hf/", "HF_TOKEN": "hidden"})
    assert mirror.mirror_variables == {"HF_ENDPOINT": "https://mirror.example/hf", "HF_HUB_DISABLE_XET": "1"}
    for endpoint in ("", "https://huggingface.co/"):
        assert read_hub_access({"HF_ENDPOINT": endpoint}).mirror_variables == {}


@pytest.mark.parametrize(("endpoint", "is_advised"), [("", True), ("https://ada:hidden@mirror.example", False)])
def test_a_mirror_is_advised_only_if_none_is_set(source, monkeypatch, endpoint, is_advised):
    result = {"error": "hub_unavailable", "why": f"no response from {endpoint}/file"}
    monkeypatch.setattr("workers.weights.pretrained.snapshots._run_client", lambda *_: result)
    with pytest.raises(HubUnavailable) as raised:
        source(HF_ENDPOINT=endpoint).fetch(MODEL)
    reason = Reason.from_error(raised.value)
    assert ("--hub" in reason, "hub_suggest_mirror" in kinds_in(reason)) == (is_advised, is_advised)
    assert (error_code(reason.parts), "hidden" in reason) == ("hub_unavailable", False)


def test_licenses_are_added_to_a_cached_model_but_a_job_does_not_need_them(hub, source, monkeypatch, caplog):
    licenses = {"LICENSE.txt": b"terms", "NOTICE": b"credits"}
    commit = hub.push(MODEL, FILES | licenses)
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("workers.weights.pretrained.snapshots.LICENSE_PATTERNS", ())
        assert read_files(source().fetch(MODEL)) == FILES

    released = threading.Event()
    hub.before_download = lambda _: released.wait(30)
    with monkeypatch.context() as unresponsive:
        unresponsive.setattr("workers.weights.pretrained.snapshots.LICENSE_TIMEOUT_SECONDS", 0.1)
        for variables in ({"HF_HUB_OFFLINE": "1"}, {}):
            caplog.clear()
            assert read_files(source(**variables).fetch(MODEL)) == FILES
            assert has_code(caplog.text, "hub_no_license", files="LICENSE.txt, NOTICE")
    released.set()

    for job in ("new", "job"):
        model = source(job=job).fetch(MODEL)
        resolve_metadata(HuggingFace(model), (), ()).store(source().storage, job)
        assert model.revision == commit
        assert licenses.items() <= load_metadata(source().storage, job).files.items()
    assert hub.downloads.count(WEIGHTS) == 1


def test_an_export_gets_the_code_that_auto_map_can_name(hub, source):
    needed = {"configuration_a.py": b"1", "modeling_a.py": b"2", "tokenization_a.py": b"3", "tiktoken.model": b"4"}
    hub.push(MODEL, FILES | needed | {"convert.py": b"5"})
    resolve_metadata(HuggingFace(source(job="job").fetch(MODEL)), (), ()).store(source().storage, "job")
    assert needed.items() <= load_metadata(source().storage, "job").files.items()
    assert "convert.py" not in hub.downloads


@pytest.mark.endurance
def test_concurrent_ranks_download_each_file_once(hub, source):
    hub.push(MODEL, FILES, "refs/pr/1")
    with ThreadPoolExecutor() as pool:
        models = list(pool.map(lambda _: source().fetch(MODEL, "refs/pr/1"), range(3)))
    assert [read_files(model) for model in models] == [FILES] * 3
    assert hub.downloads == list(FILES)


@pytest.mark.endurance
def test_a_gated_model_needs_a_token_and_its_download_is_startup_progress(hub, source, monkeypatch):
    hub.push(MODEL, FILES)
    hub.tokens[MODEL] = "granted"
    with pytest.raises(ProgramError, match=pattern("hub_gated", model=MODEL)):
        source().fetch(MODEL)
    reports = []
    halfway = Progress("downloading", 3, 8)
    monkeypatch.setattr(STARTUP, "handler", reports.append)
    hub.before_download = lambda file: file != WEIGHTS or eventually(lambda: halfway in reports, 5)
    assert read_files(source(HF_TOKEN="granted").fetch(MODEL)) == FILES
    assert halfway in reports


def test_without_the_hub_only_complete_cached_models_load(hub, source):
    commit = hub.push(MODEL, FILES)
    source().fetch(MODEL, weights=False)
    assert WEIGHTS not in hub.downloads
    hub.requests.clear()
    for job in ("job", "unpinned"):
        with pytest.raises(ProgramError, match=pattern("hub_offline", model=MODEL)):
            source(job=job, HF_HUB_OFFLINE="1").fetch(MODEL)
    assert hub.requests == []

    source().fetch(MODEL)
    hub.outages = 100
    assert source(job="banned", HF_HUB_OFFLINE="1").fetch(MODEL).revision == commit
    assert source(job="outage").fetch(MODEL).revision == commit
    with pytest.raises(HubUnavailable, match=pattern("hub_unavailable", why="HTTP 503")):
        source(node="b", job="uncached").fetch(MODEL)


@pytest.mark.parametrize(
    ("model", "revision", "code"),
    [
        ("acme/absent", None, "hub_no_model"),
        ("acme/pickled", None, "hub_pickle_only"),
        pytest.param("acme/pickled", "v9", "hub_no_revision", marks=pytest.mark.endurance),
        pytest.param("acme/gguf", None, "hub_no_weights", marks=pytest.mark.endurance),
        ("acme/pickled", "my branch", "hub_bad_revision"),
    ],
)
def test_an_unusable_repository_is_refused_before_any_download(hub, source, model, revision, code):
    hub.push("acme/pickled", {"config.json": b"{}", "pytorch_model.bin": b"p"})
    hub.push("acme/gguf", {"model.gguf": b"g"})
    with pytest.raises(ProgramError, match=pattern(code)):
        source().fetch(model, revision)
    assert hub.downloads == []


def test_folders_never_reach_the_hub(hub, source, tmp_path):
    folder = tmp_path / "models" / "my 模型"
    folder.mkdir(parents=True)
    (folder / "config.json").touch()
    assert source().fetch("models/my 模型").folder == source().fetch(folder).folder == folder
    for mistake in (f"{folder}s", "./models/my 模", folder / "config.json"):
        with pytest.raises(ProgramError, match=pattern("hub_similar_folder", folder=re.escape(str(folder)))):
            source().fetch(mistake)
    with pytest.raises(ProgramError, match=pattern("hub_folder_revision")):
        source().fetch(folder, "v1")
    (folder / "pytorch_model.bin").touch()
    with pytest.raises(ProgramError, match=pattern("hub_pickle_only")):
        source().fetch(folder)
    assert hub.requests == []


def test_an_adapter_beside_the_base_weights_is_refused(source, tmp_path):
    for name in ("config.json", "model.safetensors", "adapter_config.json", "adapter_model.safetensors"):
        (tmp_path / name).touch()
    with pytest.raises(ProgramError, match=pattern("hub_adapter")):
        source().fetch(tmp_path)


def test_a_local_run_finds_a_model_in_its_data(hub, source, tmp_path):
    (folder := tmp_path / "elsewhere" / "small").mkdir(parents=True)
    hooks = RankHooks(fetch_model=source().fetch, data_paths={"base": str(folder), "models": str(folder.parent)})
    context = Context(0, {}, tmp_path, hooks)
    assert context.pretrained("base").folder == context.pretrained("./models/small").folder == folder
    assert hub.requests == []


def test_a_sharded_model_needs_all_shards_and_no_second_copy():
    shards = [f"model-0000{index}-of-00002.safetensors" for index in (1, 2)]
    whole = HubSnapshot("", dict.fromkeys([*shards, "consolidated.safetensors"], 1))
    assert (whole.weights, whole.has_all_weights) == (shards, True)
    assert not HubSnapshot("", {shards[0]: 1}).has_all_weights


def describe_shards(*names, absent=()):
    """Return the files of a model in which each shard has one tensor, which is named like the shard."""
    index = json.dumps({"weight_map": {name: name for name in (*names, *absent)}}).encode()
    return {INDEX: index} | {name.removeprefix("./"): save({name: np.zeros(2, np.float32)}) for name in names}


@pytest.mark.parametrize("names", [(SHARD, "./mtp.safetensors"), ("a/b/c.safetensors",)], ids=["extra", "nested"])
def test_the_files_that_an_index_names_are_downloaded_and_counted(hub, source, monkeypatch, names):
    files = describe_shards(*names)
    hub.push(MODEL, files | {"original/copy.safetensors": b"copy"})
    assert not has_safetensors(source().fetch(MODEL, weights=False).folder)
    reports = []
    monkeypatch.setattr(STARTUP, "handler", reports.append)
    model = source().fetch(MODEL)
    assert (set(model.list_tensors()), sorted(hub.downloads)) == (set(names), sorted(files))
    assert has_safetensors(model.folder)
    assert Progress("downloading", 0, sum(map(len, files.values())) - len(files[INDEX])) in reports
    assert source(job="new", HF_HUB_OFFLINE="1").fetch(MODEL) == model


def test_a_cache_with_only_the_numbered_shards_is_completed(hub, source, monkeypatch):
    commit = hub.push(MODEL, describe_shards(SHARD, "mtp.safetensors"))
    incomplete = HubSnapshot(commit, {INDEX: 1, SHARD: 1})
    Repository(MODEL, source().access).download(incomplete, [INDEX, SHARD])
    with pytest.raises(ProgramError, match=pattern("hub_offline")):
        Repository(MODEL, source(HF_HUB_OFFLINE="1").access).resolve(commit)
    monkeypatch.setattr(Repository, "resolve", lambda *_: incomplete)  # what 0.5.0 pinned during an outage
    assert "mtp.safetensors" in source().fetch(MODEL).list_tensors()
    assert hub.downloads == [INDEX, SHARD, "mtp.safetensors"]


def test_an_index_with_an_absent_file_is_refused_before_any_weights_are_downloaded(hub, source):
    hub.push(MODEL, describe_shards(SHARD, absent=["mtp.safetensors"]))
    for weights in (False, True):
        with pytest.raises(ProgramError, match=pattern("hub_shard_missing", files="mtp.safetensors")):
            source().fetch(MODEL, weights=weights)
    assert hub.downloads == [INDEX]


@pytest.mark.parametrize("name", ["../a.safetensors", "{tmp}/a.safetensors", "a\0.safetensors", "", "model.bin"])
def test_an_index_may_name_only_weights_inside_the_repository(hub, source, tmp_path, name):
    access = source().access
    (folder := access.cache / "models--acme--tiny" / "snapshots" / "c").mkdir(parents=True)
    (folder / INDEX).write_bytes(describe_shards(absent=[name.format(tmp=tmp_path)])[INDEX])
    with pytest.raises(ProgramError, match=pattern("hub_shard_name")):
        Repository(MODEL, access).resolve_shards(HubSnapshot("c", {INDEX: 1}))
    assert hub.requests == []


@pytest.mark.parametrize("name", [WEIGHTS, "weights.safetensors", "adapter_config.json"])
def test_a_leftover_index_that_is_never_read_selects_nothing(name):
    assert HubSnapshot("", {INDEX: 1, name: 1}).indexes == []


def test_the_operators_setting_overrides_the_environment(hub, tmp_path, monkeypatch):
    replace_hub_variables(monkeypatch, HF_ENDPOINT=f"{hub.url}/other", HF_HUB_OFFLINE="0")
    mirror, ban = (read_hub_access(service_environment(Settings(home=tmp_path, hub=to))) for to in (hub.url, "off"))
    assert (mirror.endpoint, mirror.is_offline, ban.is_offline) == (hub.url, False, True)
