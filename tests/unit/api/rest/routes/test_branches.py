"""Branches through the API: the derived spec, the choice of the checkpoint, refusals, retries and the command."""

import json
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from api.finetune.report import Report
from service.admission import checkpoints
from tests.support.messages import has_code
from tests.unit.api.cli import test_everyday_commands
from tests.unit.api.rest.routes.test_deletion import delete, end
from workers.common.jobfolder import bundle, packing
from workers.common.messages.reason import walk
from workers.common.storage.checkpoints.lineage import Checkpoint, number_of, publish, read_lineage, retire
from workers.numerics.blending import create_blend
from workers.numerics.policies.lr_schedule import Schedule
from workers.numerics.sampling import Sampling
from workers.recipes.finetune import FOLDER
from workers.recipes.finetune.components import select_schedule_options
from workers.recipes.finetune.parsing import read_params

muster = test_everyday_commands.muster
BATCH = 32
SIZES = {"web": 3000, "code": 1000}
PARAMS = {"objective": "pretrain", "config": {"model_type": "qwen3"}, "length": 125, "warmup": 0.05, "cooldown": 0.2}
PARAMS |= {"sources": {"web": "/data/web", "code": "/data/code"}, "weights": {"web": 2, "code": 1}}
"""A step has 4K tokens. Of 1000 steps, 50 are the warmup, and the cooldown follows step 800."""
KEPT = (40, 400, 800, 950, 1000)
DIGEST, CODE = packing.pack(FOLDER)


@pytest.fixture(autouse=True)
def checked(monkeypatch):
    """Return the specs whose sources were checked. The check itself needs a child process and real files."""
    specs = []
    monkeypatch.setattr("api.rest.routes.finetune.run_isolated", lambda spec, *_: specs.append(spec) or Report())
    return specs


def create_parent(bench, kept=KEPT, spec=None, **params):
    bench.user.put(f"/v1/bundles/{DIGEST}", content=CODE, headers={"content-type": "application/zip"})
    job = bench.submit(bundle=DIGEST, params=PARAMS | params, **{"steps": 1000} | (spec or {})).json()["id"]
    for step in kept:
        save(bench, job, step)
    return job


def save(bench, job, step, dropped=(), best=None):
    """Publish a checkpoint with the metadata that ranks record."""
    params = read_params(bench.operator.get(f"/v1/jobs/{job}").json()["spec"]["params"])
    blend = create_blend(dict.fromkeys(params.sources, 1) | SIZES, params.weights, params.phases, BATCH)
    head = {
        "sampling": Sampling(4000, 4, 8, 0, None, is_stream=True).to_json(),
        "mixture": {"phases": {begin // BATCH: each for begin, each in blend.phases.items() if begin < step * BATCH}},
        "step_counts": {"applied": step - sum(bad - kept for bad, kept in dropped)},
        "history": {"dropped": dropped},
        "monitor": {"best": best and {"step": best}},
    }
    piece = {"key": f"jobs/{job}/saves/{step}/piece", "size": 5, "sha256": bundle.digest_of(b"state")}
    bench.storage.put(piece["key"], b"state")
    body = {"kind": "checkpoint", "job": job, "step": step, "generation": 1, "pieces": [piece], "head": head}
    publish(bench.storage, job, body)


def post(bench, job, key=None, **body):
    return bench.user.post(f"/v1/jobs/{job}/branch", json=body, headers={"idempotency-key": key} if key else {})


def branch(bench, job, **body):
    response = post(bench, job, **body)
    assert response.status_code == 201, response.text
    return response.json()


def list_messages(parts):
    return {message["kind"]: message["values"] for message in walk(parts)}


def refuse(bench, job, status=422, **body):
    response = post(bench, job, **body)
    assert response.status_code == status, response.text
    return list_messages([response.json()["detail_parts"], response.json().get("errors_parts", [])])


def outline(spec):
    return spec["start_from"]["step"], spec["steps"], spec["params"]["warmup"], spec["params"]["cooldown"]


def list_rates(spec):
    schedule = Schedule(**{"steps": spec["steps"]} | select_schedule_options(read_params(spec["params"])))
    return [schedule.compute_rate(step) for step in range(spec["steps"])]


def test_a_branch_and_a_clone_run_the_recipe_that_their_parent_stored(bench, tmp_path):
    """A later release's recipe may train differently, for example with another load-balancing loss."""
    earlier = shutil.copytree(FOLDER, tmp_path / "earlier")
    (earlier / "models" / "load_balancing.py").write_text("# another loss")
    digest, code = packing.pack(earlier)
    bench.user.put(f"/v1/bundles/{digest}", content=code, headers={"content-type": "application/zip"})
    job = bench.submit(bundle=digest, params=PARAMS, steps=1000).json()["id"]
    save(bench, job, 400)
    clone = bench.user.post(f"/v1/jobs/{job}/clone", json={"start_from": {"job": job, "step": 400}}).json()
    assert clone["spec"]["bundle"] == branch(bench, job, cooldown=100)["spec"]["bundle"] == digest != DIGEST


SCHEDULES = [
    ({"cooldown": "400K"}, (800, 900, 50, 100)),
    ({"cooldown": 100, "step": 400}, (400, 500, 50, 100)),
    ({"cooldown": "0.2", "step": "400"}, (400, 500, 50, 100)),
    ({"tokens": "8M"}, (800, 2000, 50, 400)),
    ({"tokens": 7_999_999, "cooldown": 0}, (800, 2000, 50, 0)),
    ({"tokens": "2.4M", "cooldown": 0.1}, (400, 600, 50, 60)),
    ({"overrides": ["steps=2000"]}, (800, 2000, 50, 400)),
    ({"weights": "web=1"}, (800, 1000, 50, 200)),
    ({"weights": "web=1", "step": 950}, (950, 1000, 50, 200)),
]


def test_a_branch_describes_the_whole_schedule_in_steps(bench):
    job = create_parent(bench)
    rates = list_rates(bench.user.get(f"/v1/jobs/{job}").json()["spec"])
    for body, expected in SCHEDULES:
        done = branch(bench, job, **body)
        step = expected[0]
        assert outline(done["spec"]) == expected, body
        assert list_rates(done["spec"])[:step] == rates[:step], body
        notes = list_messages(done["warnings_parts"][0])
        assert (notes["branch_start"]["step"], "branch_not_latest" in notes) == (step, "step" not in body), body


def test_a_running_job_is_branched_from_its_latest_checkpoint(bench):
    job = create_parent(bench, KEPT[:4])
    assert outline(branch(bench, job, weights="code=1")["spec"])[0] == 950
    assert "branch_no_checkpoint" in refuse(bench, create_parent(bench, ()), 409, cooldown=1)


REFUSALS = [
    ({"tokens": "8M", "step": 950}, "branch_rate_changed", "40, 400, 800"),
    ({"cooldown": 100, "step": 40}, "branch_in_warmup", "400, 800"),
    ({"cooldown": 100, "step": 401}, "branch_step_not_kept", "400, 800"),
    ({"tokens": "2M", "step": 800}, "branch_no_steps", "40, 400"),
    ({"tokens": "1K"}, "branch_no_steps", None),
    ({"overrides": ["params.learning_rate=0.001"]}, "branch_rate_changed", None),
    ({"overrides": ["params.warmup=0.05"], "tokens": "8M"}, "branch_rate_changed", None),
    ({"overrides": ["params.weights.web=3"]}, "mixture_weights_changed", None),
    ({"overrides": ["params.phases.400.web=1"], "step": 800}, "mixture_weights_changed", "40, 400"),
    ({"overrides": ["params.weights=null"]}, "branch_weights_removed", None),
    ({"sources": ["web=/data/other"], "weights": "web=1"}, "branch_source_changed", None),
]


def test_a_change_before_the_checkpoint_is_refused_with_the_steps_that_would_work(bench):
    job = create_parent(bench)
    for body, code, usable in REFUSALS:
        messages = refuse(bench, job, **body)
        assert code in messages, body
        assert messages.get("branch_other_steps", {}).get("steps") == usable, body


def test_invalid_requests_name_their_cause(bench):
    job = create_parent(bench)
    for code, body in [
        ("branch_no_change", {"step": 400}),
        ("resume_no_best", {"step": "best", "cooldown": 1}),
        ("resume_too_many_steps", {"tokens": "1000T"}),
        ("pretrain_tokens_invalid", {"tokens": "many"}),
        ("finetune_option", {"cooldown": 1.5}),
        ("branch_cooldown_unit", {"cooldown": "1e9"}),
        ("branch_source_unknown", {"weights": "wbe=1"}),
        ("finetune_option", {"overrides": ["params.phases=3"]}),
        ("mixture_small_share", {"weights": "web=1,code=1e-9"}),
        ("branch_source_unweighted", {"sources": ["math=/data/math"]}),
        ("branch_override", {"overrides": ["start_from.step=400"]}),
        ("branch_override", {"overrides": ["steps=2000"], "tokens": "8M"}),
        ("branch_steps_invalid", {"overrides": ["steps=-1"]}),
        ("resume_sampling_changed", {"overrides": ["seed=1"]}),
        ("branch_step_size", {"overrides": ["global_batch_size=64"]}),
        ("branch_step_size", {"overrides": ["params.length=250"]}),
        ("resume_option_changed", {"overrides": ["params.validation_samples=1"]}),
    ]:
        assert code in refuse(bench, job, **body), body
    assert "branch_not_pretraining" in refuse(bench, bench.submit().json()["id"], 409, cooldown=1)


def test_new_weights_replace_the_later_phases(bench):
    job = create_parent(bench, phases={"100": {"web": 1}, "450": {"code": 1}, "900": {"web": 1, "code": 1}})
    kept = branch(bench, job, step=400, cooldown=100)
    notes = list_messages(kept["warnings_parts"])
    assert kept["spec"]["params"]["phases"] == {"100": {"web": 1}, "450": {"code": 1}}
    assert (notes["branch_phases_kept"], notes["branch_phases_dropped"]) == ({"steps": "450"}, {"steps": "900"})
    replaced = branch(bench, job, step=400, weights={"web": 1, "code": 3}, overrides=["params.phases.700.web=1"])
    assert replaced["spec"]["params"]["phases"] == {"100": {"web": 1}, "400": {"web": 1, "code": 3}, "700": {"web": 1}}
    assert list_messages(replaced["warnings_parts"])["branch_phases_dropped"] == {"steps": "450, 900"}


def test_a_new_source_is_checked_and_leaves_the_default_weights_of_earlier_steps(bench, checked):
    job = create_parent(bench, weights=None)
    assert "weights" not in branch(bench, job, cooldown=10)["spec"]["params"]
    assert checked == []
    params = branch(bench, job, sources=["math=/data/math"], weights="web=1,math=1")["spec"]["params"]
    assert (params["weights"], params["phases"]) == ({"web": 3, "code": 1}, {"800": {"web": 1, "math": 1}})
    assert [spec.params["sources"]["math"] for spec in checked] == [["/data/math"]]
    assert "secret_unknown" in refuse(bench, job, sources=["math=s3://bucket/math"], weights="math=1")


def test_a_branch_may_name_the_end_token_for_a_new_source_but_not_change_it(bench):
    body = {"sources": ["math=/data/math.npy"], "weights": "math=1", "overrides": ["params.end_token=2"]}
    done = branch(bench, create_parent(bench), **body)
    assert done["spec"]["params"]["end_token"] == 2
    assert "branch_other_settings" not in list_messages(done["warnings_parts"])
    assert "resume_option_changed" in refuse(bench, create_parent(bench, end_token=0), **body)


def test_a_cosine_run_cools_down_from_its_current_rate_and_cannot_be_extended(bench):
    job = create_parent(bench, schedule="cosine", cooldown=None)
    theirs = list_rates(bench.user.get(f"/v1/jobs/{job}").json()["spec"])
    mine = list_rates(branch(bench, job, step=400, cooldown=100)["spec"])
    assert (mine[:401], mine[450]) == (theirs[:401], pytest.approx(theirs[400] / 2))
    assert outline(branch(bench, job, cooldown=10)["spec"])[0] == 950
    assert "branch_decay_ended" in refuse(bench, job, tokens="8M")


def test_a_cooldown_is_complete_after_dropped_steps_and_avoids_discarded_checkpoints(bench):
    job = create_parent(bench, (300, 400), {"on_anomaly": "rollback"})
    save(bench, job, 500, [(450, 300)])
    save(bench, job, 600, [(450, 300)])
    save(bench, job, 999, [(450, 300), (700, 500)])
    rates = list_rates(branch(bench, job, step=500, cooldown=100)["spec"])
    applied = rates[350:450]  # the optimizer has made 350 updates, and will make 100 more
    assert (applied[0], applied[50], rates[450]) == (3e-4, pytest.approx(1.5e-4), 0)
    assert outline(branch(bench, job, tokens="3.6M")["spec"])[0] == 500
    notes = list_messages(branch(bench, job, step=600, cooldown=100)["warnings_parts"])
    assert notes.keys() >= {"branch_discarded", "branch_dropped_steps", "branch_rollback"}


def test_overrides_keep_the_batch_size_and_are_named_if_they_change_the_weights(bench):
    job = create_parent(bench, (400,), {"shards": None, "keep_best": {"metric": "eval_loss"}})
    save(bench, job, 500, best=400)
    done = branch(bench, job, step="best", overrides=["ranks.max=2", "params.weight_decay=0", "threads=2"])
    notes = list_messages(done["warnings_parts"])
    assert (done["spec"]["shards"], notes["branch_start"]["step"], "branch_keep_best" in notes) == (4, 400, True)
    assert notes["branch_other_settings"]["names"] == "params.weight_decay, threads"


def test_a_branch_keeps_the_stored_recipe_and_is_refused_an_option_that_it_lacks(bench, tmp_path):
    settings = shutil.copytree(FOLDER, tmp_path / "recipe") / "option_groups/training.py"
    settings.write_text(settings.read_text("utf-8").replace("z_loss", "unknown"), "utf-8")
    digest, code = packing.pack(tmp_path / "recipe")
    bench.user.put(f"/v1/bundles/{digest}", content=code, headers={"content-type": "application/zip"})
    save(bench, job := bench.submit(bundle=digest, params=PARAMS, steps=1000).json()["id"], 400)
    assert branch(bench, job, overrides=["params.weight_decay=0"])["spec"]["bundle"] == digest
    assert "resume_option_unsupported" in refuse(bench, job, overrides=["params.z_loss=1e-4"])
    notes = list_messages(branch(bench, create_parent(bench), overrides=["params.z_loss=1e-4"])["warnings_parts"])
    assert notes["branch_other_settings"]["names"] == "params.z_loss"


def test_a_branch_of_an_earlier_recipe_can_turn_off_the_check_of_its_sources(bench, tmp_path, checked):
    settings = shutil.copytree(FOLDER, tmp_path / "recipe") / "option_groups/data.py"
    settings.write_text(settings.read_text("utf-8").replace("check_tokens", "unknown"), "utf-8")
    digest, code = packing.pack(tmp_path / "recipe")
    bench.user.put(f"/v1/bundles/{digest}", content=code, headers={"content-type": "application/zip"})
    save(bench, old := bench.submit(bundle=digest, params=PARAMS, steps=1000).json()["id"], 400)
    body = {"sources": ["math=/data/math"], "weights": "math=1", "overrides": ["params.check_tokens=false"]}
    for job, stored in {old: None, create_parent(bench): False}.items():
        assert branch(bench, job, **body)["spec"]["params"].get("check_tokens") is stored
        assert checked[-1].params["check_tokens"] is False


def test_a_branch_outlives_its_parent_and_has_branches(bench):
    job = end(bench, create_parent(bench))
    child = branch(bench, job, tokens="8M", weights="code=1")["id"]
    delete(bench, job)
    save(bench, child, 1200)
    specs = [branch(bench, child, step=step, cooldown=100)["spec"] for step in (800, 1200)]
    assert [*map(outline, specs)] == [(800, 900, 50, 100), (1200, 1300, 50, 100)]
    assert [spec["params"]["phases"] for spec in specs] == [{"800": {"code": 1}}] * 2


def test_a_retry_returns_the_first_branch_although_the_parent_has_moved_on(bench):
    job = create_parent(bench, (400,))
    first = post(bench, job, "key", cooldown=100).json()["id"]
    save(bench, job, 500)
    bench.user.patch(f"/v1/jobs/{job}", json={"labels": {"keep": ""}})
    assert post(bench, job, "key", cooldown=100).json()["id"] == first
    assert post(bench, job, "key", cooldown=200).status_code == 409
    retire(bench.storage, job, number_of(bench.storage, job, 400))
    retried = post(bench, job, "key", cooldown=100)
    assert (retried.status_code, retried.json()["id"]) == (200, first)


def test_a_retry_waits_for_the_copy_of_the_first_attempt(bench, monkeypatch):
    job = create_parent(bench)
    copies = []
    second_copy = threading.Event()
    copy = bench.storage.copy

    def copy_slowly(source, target):
        copies.append(target)
        if len(copies) > 1:
            second_copy.set()
        second_copy.wait(0.3)
        copy(source, target)

    monkeypatch.setattr(bench.storage, "copy", copy_slowly)
    with ThreadPoolExecutor() as pool:
        responses = list(pool.map(lambda _: post(bench, job, "key", cooldown=100), range(2)))
    assert (sorted(each.status_code for each in responses), len(copies)) == ([200, 201], 1)


def test_an_extension_keeps_its_interval_and_the_start_of_its_cooldown_or_warns(bench):
    job = create_parent(bench, spec={"checkpoint": {"keep_every": 400}})

    def describe(**body):
        done = branch(bench, job, **body)
        policy = done["spec"]["checkpoint"]
        warning = list_messages(done["warnings_parts"]).get("pretrain_cooldown_not_kept")
        return policy["keep_every"], policy["keep_at"], warning

    assert describe(tokens="7M") == (400, [1400], None)
    assert describe(tokens="8M") == (400, [], None)
    assert describe(tokens="7M", overrides=["checkpoint.keep_every=700"]) == (700, [], None)
    assert describe(tokens="7M", overrides=["checkpoint.keep_every=0"]) == (0, [], {"step": 1400, "value": 0})
    assert describe(cooldown=50)[2] is None


def test_only_the_sizes_of_a_large_checkpoint_are_checked_while_the_client_waits(bench, monkeypatch, tmp_path):
    job = create_parent(bench)
    (tmp_path / f"storage/jobs/{job}/saves/400/piece").write_bytes(b"other")
    (tmp_path / f"storage/jobs/{job}/saves/800/piece").write_bytes(b"cut")
    assert "resume_no_checkpoint" in refuse(bench, job, step=400, cooldown=1)
    monkeypatch.setattr(checkpoints, "MAX_VERIFIED_BYTES", 4)
    [copied] = read_lineage(bench.storage, branch(bench, job, step=400, cooldown=1)["id"])
    assert (type(copied), copied.step) == (Checkpoint, 400)
    assert "resume_no_checkpoint" in refuse(bench, job, step=800, cooldown=1)


def test_a_resumed_stream_with_epochs_is_told_to_set_steps(bench):
    job = create_parent(bench)
    changes = {"start_from": {"job": job, "step": 400}, "steps": None, "epochs": 3}
    assert has_code(bench.user.post(f"/v1/jobs/{job}/clone", json=changes).text, "resume_stream_epochs", total=375)


def test_the_command_lets_a_team_member_branch_the_job_of_another(bench, muster, monkeypatch, tmp_path):
    job = create_parent(bench)
    monkeypatch.chdir(tmp_path)
    words = f"branch {job} --cooldown 400K --source-weights web=1 --weights math=2 --source math=math".split()
    assert has_code(muster(*words, "--dry-run").stderr, "branch_start", step=800, steps=900, total="3.6M")
    assert len(bench.user.get("/v1/jobs").json()["jobs"]) == 1
    done = json.loads(muster(*words, "--detach", "--json", "--set", "ranks.max=2").stdout)
    created = bench.user.get(f"/v1/jobs/{done['id']}").json()
    assert (created["owner"], created["name"], created["spec"]["ranks"]["max"]) == ("ann", "job-cooldown-800", 2)
    assert created["spec"]["params"]["sources"]["math"] == [str(tmp_path / "math")]
    entries = [item for item in bench.operator.get("/v1/audit").json()["items"] if "branch" in item["action"]]
    assert [(item["target"], item["team"]) for item in entries] == [(f"{job}/{done['id']}", "default")]
