"""The control plane treats an elastic script as a program, but trusts none of the fields that the script decides."""

from dataclasses import replace

import numpy as np
import pytest

from service.admission.checkpoints import explain_ignored_start
from service.admission.sweeps import SweepSpec, build_jobs
from service.control.decide import decide
from service.control.lifecycle.draft import Decision
from service.control.scheduling.claims import Offer
from service.control.state.features import find_missing_support
from service.control.state.job import Event, Phase, Snapshot
from service.control.state.observation import Seen
from tests.support.builders import DIGEST, NOW, at, host, job, killed, live, report
from tests.support.messages import has_code
from tests.unit.api.cli import test_aliases
from tests.unit.api.rest.routes.test_diagnosis import train
from tests.unit.api.rest.routes.test_sweeps import post as post_sweep
from workers.common.local_spec import LocalRefused, checked
from workers.common.messages.compact import compact, expand
from workers.common.messages.reason import Reason
from workers.common.spec.model import JobSpec
from workers.common.storage.checkpoints.checkpoint import Save, Saver
from workers.common.storage.checkpoints.lineage import Checkpoint
from workers.common.wire.features import Feature

muster = test_aliases.muster
PLAIN = dict.fromkeys(("program", "shard_batch", "steps", "shards")) | {"script": "program.py", "ranks": {"initial": 2}}
ELASTIC = PLAIN | {"elastic": True}


def list_codes(answer):
    return [parts["kind"] for parts in answer.json().get("errors_parts", ())]


def start(bench, fields, *events):
    """Return a job that trains on two ranks."""
    name = bench.submit(**fields).json()["id"]
    jobs = bench.lead().jobs
    stored = jobs.load(name)
    trains = replace(stored.snapshot.job, phase=Phase.RUNNING, generation=1, next_host=3, step=5, steps_total=10)
    jobs.commit(stored, Decision(trains, live(), (host(1), host(2)), events=events), NOW)
    return name


@pytest.mark.parametrize("launch", [["--ranks", "4"], ["msrun", "--worker_num=4"]])
def test_the_ranks_of_the_command_are_stored_as_workers(bench, muster, launch):
    muster("run", "--elastic", "--detach", *launch, str(bench.folder / "code/program.py"), "--lr", "1")
    spec = bench.user.get("/v1/jobs/j1").json()["spec"]
    assert (spec["elastic"], spec["shards"], spec["ranks"]) == (True, 4, {"initial": 4, "min": 1, "max": None})
    muster("clone", "j1", "--set", "ranks.initial=1")
    assert bench.user.get("/v1/jobs/j2").json()["spec"]["shards"] == 4


@pytest.mark.parametrize(
    ("fields", "code"),
    [
        ({"elastic": "true", "audit": 0.5}, "value_bool_type"),
        ({"ranks": 4}, "section_not_mapping"),
        ({"ranks": {"initial": 0}}, "value_greater_than"),
        ({"ranks": {"initial": 2, "max": 4}}, "elastic_few_workers"),
        ({"script": None, "program": "program:build", "shard_batch": 1, "steps": 1}, "elastic_needs_script"),
        ({"resume": "muster"}, "elastic_resume"),
        ({"layout": "auto"}, "elastic_layout_field"),
        ({"goal": "plan"}, "elastic_layout_field"),
        ({"layout": {"stages": 2}}, "script_program_field"),
        ({"shard_batch": 8}, "script_program_field"),
        ({"epochs": 2}, "script_argument_field"),
    ],
)
def test_a_mistake_gets_one_error(bench, fields, code):
    assert list_codes(bench.submit(**ELASTIC | fields)) == [code]


@pytest.mark.parametrize(
    ("fields", "code"),
    [
        ({"shards": 8}, "script_elastic_field"),
        ({"audit": 0.5}, "script_elastic_field"),
        ({"checkpoint": {"keep_every": 4}}, "script_elastic_field"),
        ({"conformance": "on"}, "script_conformance"),
        ({"determinism": "relaxed"}, "script_relaxed_ranks"),
        ({"transport": "host"}, "transport_script"),
        ({"resources": {"npu": 0.5}}, "resource_script_share"),
    ],
)
def test_fields_that_need_musters_loop_are_accepted_only_with_elastic(bench, fields, code):
    assert list_codes(bench.submit(**PLAIN | fields)) == [code]
    assert bench.submit(**ELASTIC | fields).status_code == 201


def test_it_scales_up_to_its_workers_and_keeps_its_layout(bench, muster):
    name = start(bench, ELASTIC)
    muster("scale", name, "1")
    remedy = bench.user.post(f"/v1/jobs/{name}/scale", json={"ranks": 4}).json()["detail"].split("`")[1]
    assert bench.user.get(f"/v1/jobs/{muster(*remedy.split()[1:]).split()[0]}").json()["spec"]["shards"] == 4
    assert "elastic_layout" in bench.operator.post(f"/v1/jobs/{name}/layout", json={"stages": 2}).text


@pytest.mark.parametrize(
    ("action", "body"), [("drill", {"faults": ["kill"]}), ("profile", {}), ("replay", {"step": 1})]
)
def test_it_has_the_tools_of_a_program(bench, action, body):
    answers = [bench.operator.post(f"/v1/jobs/{start(bench, each)}/{action}", json=body) for each in (PLAIN, ELASTIC)]
    assert [answer.is_success for answer in answers] == [False, True], answers[1].text


def test_a_checkpoint_must_match_only_in_what_the_spec_decides(bench):
    source = bench.submit(**ELASTIC | {"shards": 4}).json()["id"]
    bench.save(source)  # with micro-batches of 8
    resumed = {"start_from": {"job": source}}
    assert bench.submit(**ELASTIC | resumed | {"shards": 4}).status_code == 201
    assert list_codes(bench.submit(**ELASTIC | resumed)) == ["resume_sampling_changed"]
    assert list_codes(bench.submit(**PLAIN | resumed)) == ["resume_from_program"]


def test_a_diff_names_the_arguments_and_workers_instead_of_placeholders(bench):
    other = train(bench, 7, **ELASTIC | {"script": "program.py --lr 1", "shards": 4})
    [cause] = bench.user.get(f"/v1/jobs/{train(bench, **ELASTIC)}/diff?other={other}").json()["causes"]
    assert ("--lr" in cause["text"], "shards: 2 → 4" in cause["text"], "batch" in cause["text"]) == (True, True, False)


def test_a_sweep_repeats_it_with_other_seeds_but_has_no_rungs(bench):
    fields = {"name": "s", "bundle": DIGEST, **ELASTIC}
    sweep = SweepSpec.model_validate({"job": fields, "space": {"--lr": [1]}, "repeats": 2})
    assert [each.seed for each in build_jobs(sweep, JobSpec.model_validate(fields), 0, {"--lr": 1})] == [0, 1]
    assert list_codes(post_sweep(bench, job=ELASTIC, space={"--lr": [1, 2, 3]}, method="halving")) == ["sweep_elastic"]


def test_the_survivors_of_a_lost_rank_keep_training():
    state = job(
        Phase.RUNNING, generation=1, next_host=3, spec=JobSpec.model_validate(ELASTIC | {"name": "s", "bundle": DIGEST})
    )
    seen = Seen({1: report(1, step=7, features=Feature), 2: killed(2)})
    decision = decide(
        Snapshot(state, live(), (host(1), host(2)), last=1), Offer((), ""), seen, at(1), lambda: "ab" * 32
    )
    assert (decision.job.ending, decision.hosts[0].state) == (None, "WANTED")

    earlier = Seen({1: report(1, features=set(Feature) - {Feature.ELASTIC_SCRIPTS})})
    assert has_code(find_missing_support(state, earlier, 1), "argument_node_too_old", name="elastic")
    assert find_missing_support(state, seen, 1) is None


def test_a_job_file_runs_locally_but_has_no_layouts_to_plan(muster, tmp_path):
    assert checked(ELASTIC, 1).micro_batch_count == 2
    with pytest.raises(LocalRefused, match="elastic: true"):
        checked(PLAIN, 1)
    (tmp_path / "job.yaml").write_text("script: train.py\nelastic: true\n")
    assert "data parallelism only" in muster("plan", str(tmp_path), "--ranks", "2", code=3)


def test_the_status_shows_the_global_batch_size_or_what_a_restart_loses(bench, muster):
    sizes = Event("NOTE", Reason.of("elastic_adopted", workers=2, size=16, batch=32, steps=10))
    assert "global batch size 32" in muster("status", start(bench, ELASTIC, sizes))
    rerun = Event("RERUN", expand(compact("heard_resume_left_alone", compact("heard_resume_sink"))))
    assert "warning: after a pause" in muster("status", start(bench, PLAIN, rerun))
    retracted = Event("RESUMABLE", Reason.of("heard_resume_resumes"))
    assert "warning: after a pause" not in muster("status", start(bench, PLAIN, rerun, retracted))


@pytest.mark.parametrize("request_words", [("pause",), ("scale", "1")], ids=lambda words: words[0])
def test_a_request_that_stops_a_script_says_which_steps_are_lost(bench, muster, request_words):
    command, *arguments = request_words
    fields = PLAIN | {"ranks": {"initial": 2, "min": 1}}
    rerun = Event("RERUN", expand(compact("heard_resume_left_alone", compact("heard_resume_sink"))))
    assert "steps 1 to 5 are lost" in " ".join(muster(command, start(bench, fields, rerun), *arguments).split())
    resumable = Event("RESUMABLE", Reason.of("heard_resume_resumes"))
    assert "warning" not in muster(command, start(bench, fields, resumable), *arguments)


@pytest.mark.parametrize(
    ("status", "warns"),
    [({"is_sink": True}, True), ({"problem": compact("heard_resume_sink")}, True), ({"is_sink": False}, False)],
)
def test_a_clone_is_warned_of_a_checkpoint_that_it_cannot_use(status, warns):
    assert bool(explain_ignored_start(Checkpoint(1, 1, 40, {"head": {"resume": status}}))) == warns


@pytest.mark.parametrize("is_fast_forward", [True, False])
def test_no_other_job_starts_from_a_checkpoint_that_needs_a_fast_forward(bench, is_fast_forward):
    source = start(bench, PLAIN)
    saver = Saver(bench.storage, lambda *_: None)
    saver.begin(Save(source, 4, 1, 0, 1, {"fast_forward": is_fast_forward, "trainings": []}), {"w": np.ones(2)})
    saver.wait()
    answer = bench.operator.post(f"/v1/jobs/{source}/clone", json={"start_from": {"job": source}})
    assert (answer.is_success, list_codes(answer)) == (not is_fast_forward, ["resume_from_own_loop"] * is_fast_forward)
    if not is_fast_forward:  # the final weights
        assert "starts from step 0 instead of the checkpoint of step 4" in answer.json()["warnings"][0]
