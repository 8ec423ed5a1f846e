"""Separate validation files, tokens that are listed twice and added files, in requests and their checks."""

import json
from functools import partial

import pytest

from api.client import locate_pretraining
from api.finetune.pretrain_request import S3_SECRETS, PretrainRequest, build_pretraining_spec
from api.finetune.source_checks import SourceAccess, plan_mixture, read_sources
from api.rest.routes import finetune as route
from tests.unit.api.rest.routes import test_branches
from tests.unit.api.rest.routes.test_branches import branch, create_parent, post, refuse
from tests.unit.api.rest.routes.test_profiles import running
from tests.unit.workers.tokens.corpora import load, make_documents, refused, write_output, write_pair
from workers.common.jobfolder import packing
from workers.common.messages.reason import kinds_in
from workers.common.spec.validation import SpecDraft
from workers.common.storage.checkpoints.corpora import CATALOG_FILE, corpora_folder, read_catalogs
from workers.common.storage.folder import FolderStorage
from workers.data.mixture import create_mixture
from workers.program import Context
from workers.rank_hooks import RankHooks
from workers.recipes.finetune.parsing import read_params
from workers.recipes.finetune.pretraining import mix_sources, open_sources
from workers.tokens.dataset import load_dataset
from workers.tokens.pinning import JobFiles
from workers.tokens.separation import separate_sources

checked = test_branches.checked
CONFIG = {"model_type": "qwen3"}


@pytest.fixture
def root(tmp_path):
    write_output(tmp_path / "web", [make_documents(40, seed) for seed in range(2)])
    write_output(tmp_path / "held", [make_documents(10, 2)])
    return tmp_path


def build(root, sources=("web",), **options):
    body = locate_pretraining(CONFIG, sources, {"steps": 10, "length": 8, "validation_samples": 4} | options, root)
    return build_pretraining_spec(PretrainRequest(**body))


def survey(spec, **access):
    fields = SpecDraft.of(spec).fields
    params = read_params(spec["params"])
    found = read_sources(fields, params, SourceAccess(**access))
    return {kind for note in found.notes for kind in kinds_in(note)}, plan_mixture(fields, params, found.catalogs)


def test_validation_files_are_located_and_named(root):
    given = "held, wiki=s3://corpus/wiki,wiki=/data/lang=en"
    spec = build(root, validation_files=given, validation_samples=0)
    sets = read_params(spec["params"]).validation_sets
    assert sets == {"validation": [f"{root}/held"], "wiki": ["s3://corpus/wiki", "/data/lang=en"]}
    assert (spec["secrets"], "evaluate_every" in spec) == ([*S3_SECRETS], True)
    (root / "held/mixture.json").write_text(json.dumps({"sources": ["../web"], "validation_files": {"own": "."}}))
    spec = build(root, None, mixture="held/mixture.json")
    assert spec["params"]["validation_files"] == [f"own={root}/held"]
    with pytest.raises(ValueError, match=r"params\.validation_files"):
        build(root, validation_files="wiki=")


def test_with_validation_files_the_sources_hold_nothing_out(root):
    notes, plan = survey(build(root, validation_files="held"))
    [source] = plan.sources
    assert notes == set()
    assert source.repetitions == pytest.approx(source.tokens_used / 8 / ((source.tokens - 1) // 8))


def test_validation_files_are_checked_like_sources_and_against_them(root):
    write_pair(root / "copy", make_documents(40, 1), "int32")
    codes = {"absent": "tokens_not_found", "web/part-00001": "tokens_validation_overlap"}
    for files, code in (codes | {"copy": "tokens_validation_copied"}).items():
        with refused(code):
            survey(build(root, validation_files=files))


def test_the_check_names_a_source_that_is_part_of_another(root):
    notes, _ = survey(build(root, ["web", "good=web/part-00001"]))
    assert notes == {"tokens_sources_overlap", "tokens_overlap_skipped"}


def test_the_check_of_a_branch_reads_the_files_that_its_parent_has_pinned(root):
    storage = FolderStorage(root / "storage")
    tokens = load(root / "web", JobFiles({}, storage=storage, job="parent")).catalog.tokens
    (root / "web/part-00002.bin").write_bytes(b"half")
    notes, plan = survey(build(root), inherited=read_catalogs(storage, "parent"))
    assert ("tokens_added_ignored" in notes, plan.sources[0].tokens) == (True, tokens)
    (root / "web/part-00002.bin").unlink()
    write_output(root / "web", [make_documents(50, seed) for seed in range(2)])
    assert "tokens_parent_differs" in survey(build(root), inherited=read_catalogs(storage, "parent"))[0]


def test_a_branch_and_its_check_get_the_catalogs_of_the_parent(bench, monkeypatch):
    given = []
    monkeypatch.setattr(route, "run_isolated", lambda *arguments: given.append(arguments[5]) or route.Report())
    job = create_parent(bench)
    bench.storage.put(f"jobs/{job}/corpora/web/catalog.json", b"{}")
    child = post(bench, job, cooldown=100, validation_files="/data/held").json()["id"]
    assert given == [read_catalogs(bench.storage, child)] == [{"web": "{}"}]


def test_validation_files_of_a_branch_change_no_training_sample(bench):
    held_out = read_params(branch(bench, create_parent(bench), validation_files="/a")["spec"]["params"])
    assert (held_out.held_out_samples, held_out.validation_sets) == (32, {"validation": ["/a"]})
    job = create_parent(bench, validation_files=["a=/a", "b=/b"])
    params = read_params(branch(bench, job, validation_files=["b=/new", "c=/c"])["spec"]["params"])
    assert (params.held_out_samples, params.validation_sets) == (0, {"a": ["/a"], "b": ["/new"], "c": ["/c"]})


def test_a_recipe_without_the_option_is_refused(bench, tmp_path):
    (tmp_path / "old").mkdir()
    for name in ("program.py", "settings.py"):
        (tmp_path / "old" / name).write_text("def build(ctx): ...\n")
    digest, code = packing.pack(tmp_path / "old")
    bench.user.put(f"/v1/bundles/{digest}", content=code, headers={"content-type": "application/zip"})
    overrides = [f"bundle='{digest}'"]
    assert "branch_validation_old" in refuse(bench, create_parent(bench), validation_files="/a", overrides=overrides)


@pytest.mark.parametrize("count", [4, 0, 1000])
def test_the_recipe_trains_on_all_samples_and_evaluates_on_the_validation_files(root, count):
    params = read_params(build(root, validation_files="web=held", validation_samples=count)["params"])
    make_mixture = partial(create_mixture, seed=0, shuffle=True, separate=separate_sources)
    ctx = Context(0, {}, root, RankHooks(load_tokens=partial(load_dataset, JobFiles({})), make_mixture=make_mixture), 1)
    data = mix_sources(ctx, params, open_sources(ctx, params, None))
    web, held = (load(root / name, length=8).train for name in ("web", "held"))
    assert (data.train.sizes, data.validation.sizes) == ({"web": len(web)}, {"web": 4 if count == 4 else len(held)})
    assert data.validation[len(data.validation) - 1][0].tolist() == held[-1][0].tolist()


def test_the_baseline_of_a_drill_inherits_the_pinned_files(bench):
    job = running(bench)
    storage = bench.backend.storage
    storage.put(f"{corpora_folder(job)}/web/{CATALOG_FILE}", b"pinned")
    twin = bench.operator.post(f"/v1/jobs/{job}/drill", json={"faults": ["kill"], "twin": True}).json()["twin"]
    assert read_catalogs(storage, twin) == {"web": "pinned"}
    clone = bench.user.post(f"/v1/jobs/{job}/clone", json={}).json()["id"]
    assert read_catalogs(storage, clone) == {}
