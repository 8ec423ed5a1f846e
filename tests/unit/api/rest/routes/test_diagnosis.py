"""The endpoints for diffs, replays and verifications, on stored fingerprints."""

from contextlib import closing
from dataclasses import replace

import pytest

from service.control.decide import Decision
from service.control.state.job import Phase
from service.control.state.observation import Node
from tests.support.api.bench import Bench
from tests.support.builders import NOW, host, live
from tests.support.messages import has_code
from workers.common.messages.reason import Reason
from workers.common.wire.fingerprints import Fingerprint, FingerprintSchema, list_digest_changes, pack_digests
from workers.common.wire.reports import Record
from workers.numerics.numeric_class import ANY_CPU

SKIPPED = Reason.of("anomaly_skipped", step=2, why=Reason.of("anomaly_gradient"), samples="<b>x</b>.jsonl")


def train(bench, wrong=99, initial=0, numerics=(), is_from_device=False, end=12, **spec):
    """Store a finished job that skipped step 2, and whose block `head` deviates from step `wrong` on."""
    job = bench.submit(**spec).json()["id"]
    stores = bench.lead()
    stores.jobs.show_nodes([Node(name, f"node-{name}", {"CPU": 4.0}) for name in "ab"], NOW)
    known = stores.jobs.load(job)
    numeric_class = {"device": "CPU", "data": "0", **dict(numerics)}
    done = replace(known.snapshot.job, phase=Phase.SUCCEEDED, step=end, steps_total=end, numeric_class=numeric_class)
    done = replace(done, generation=1, result={"weights_sha256": str(wrong)})
    stores.jobs.commit(known, Decision(done, live(from_step=0), (host(1), host(2))), NOW)
    records = [Record("anomaly", 1, 2, str(SKIPPED), 0.0, SKIPPED.parts)]
    for step in range(1, 13):
        parts = pack_digests([0, step >= wrong])
        schema = FingerprintSchema(1, ("body", "head"), (), (), initial)
        text = Fingerprint(
            (step >= wrong) << 62, parts, parts, b"", schema if step == 1 else None, is_from_device
        ).to_text()
        records += [Record("fingerprint", 1, step, text, 0.0), Record("metric", 1, step, "loss", 1 / step)]
    assert stores.bulk.keep(job, records * 2, NOW) == []
    return job


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        ({"params": {"rate": 2}}, "spec"),
        ({"numerics": {"data": "1"}}, "data"),
        ({"initial": 1}, "initial_weights"),
        ({"numerics": {"device": "NPU"}}, "numeric_class"),
        ({"numerics": {"device": "NPU"}, "initial": 1, "is_from_device": True}, "numeric_class"),
        ({"layout": {"stages": 2}}, "computation"),
    ],
)
def test_a_diff_names_the_step_and_the_cause(bench, change, cause):
    found = bench.user.get(f"/v1/jobs/{train(bench)}/diff?other={train(bench, 7, **change)}").json()
    assert (found["step"], found["micro_batches"], found["blocks"]) == (7, [1], ["head"])
    assert [each["kind"] for each in found["causes"]] == [cause]


def test_a_diff_of_a_longer_job_does_not_blame_the_weights(bench):
    found = bench.user.get(f"/v1/jobs/{train(bench)}/diff?other={train(bench, 100, end=20, steps=20)}").json()
    assert has_code(found["text"], "diff_lengths", first=12, second=20)


@pytest.mark.parametrize(("is_from_device", "events"), [(False, ["DIVERGENCE"]), (True, [])])
def test_a_repeated_step_is_compared_only_with_digests_of_the_same_origin(bench, is_from_device, events):
    job = train(bench)
    text = Fingerprint(5, b"", b"", b"", None, is_from_device).to_text()
    found = bench.lead().bulk.keep(job, [Record("fingerprint", 2, 12, text, 0.0)], NOW)
    assert [event.kind for event in found] == events
    assert bool(list_digest_changes([text], is_from_device=False)) == is_from_device


def test_the_text_of_a_hosts_fingerprint_is_that_of_earlier_releases():
    assert Fingerprint(1, b"a", b"b", b"c").to_text() == "lQHEAWHEAWLEAWPA"


def test_a_diff_does_not_reveal_another_teams_job(bench):
    theirs = bench.submit(by=bench.member("outsider", "other")).json()["id"]
    assert bench.user.get(f"/v1/jobs/{train(bench)}/diff?other={theirs}").status_code == 404


def test_a_verification_runs_between_checkpoints_at_low_priority_on_other_nodes(bench):
    bench.save(job := train(bench))
    items = bench.user.post(f"/v1/jobs/{job}/verify", json={}).json()["items"]
    assert [(item["start"], item["step"], item["outcome"]) for item in items] == [(0, 4, "pending"), (4, 12, "pending")]
    spec = bench.user.get(f"/v1/jobs/{items[1]['id']}").json()["spec"]
    assert (spec["priority"], spec["placement"]["exclude_nodes"]) == ("low", ["node-a"])


@pytest.mark.parametrize(
    ("numerics", "other", "expected"),
    [(ANY_CPU, "arm.1", ("arm.1", ["node-a"])), (ANY_CPU, "arm.2", ("x86.1", [])), ({}, "arm.1", ("x86.1", []))],
)
def test_a_verification_prefers_another_cpu_only_if_the_kernels_suit_any(bench, numerics, other, expected):
    job = train(bench, numerics=numerics)
    jobs = bench.lead().jobs
    known = jobs.load(job)
    pinned = replace(known.snapshot.job, node_class="x86.1")
    jobs.commit(known, Decision(pinned, known.snapshot.generation, known.snapshot.hosts), NOW)
    classes = {"a": "x86.1", "b": other}
    jobs.show_nodes([Node(name, f"node-{name}", {"CPU": 4}, labels={"cpu-class": classes[name]}) for name in "ab"], NOW)
    [item] = bench.user.post(f"/v1/jobs/{job}/verify", json={}).json()["items"]
    replay = jobs.load(item["id"]).snapshot.job
    assert (replay.node_class, [*replay.spec.placement.exclude_nodes]) == expected


def test_impossible_and_forged_replays_are_refused(bench):
    job = train(bench)
    relaxed = train(bench, determinism="relaxed")
    assert "replay_step_outside" in bench.user.post(f"/v1/jobs/{job}/replay", json={"step": 13}).text
    assert "stages" in bench.user.post(f"/v1/jobs/{job}/replay", json={"step": 1, "layout": {"stage": 2}}).text
    assert "diagnosis_relaxed" in bench.user.post(f"/v1/jobs/{relaxed}/replay", json={"step": 1}).text
    assert "diagnosis_field_relaxed" in bench.submit(determinism="relaxed", audit=0.1).text
    assert "replay_field_reserved" in bench.submit(replay_of=job).text


def test_records_are_stored_once_and_a_rewind_discards_later_steps(tmp_path, database):
    with closing(Bench(tmp_path, database)) as bench:
        job = train(bench)
        other = train(bench, 3)
        bench.lead().bulk.rewind(job, 5)
        assert bench.backend.fingerprints.compare(job, other) == (5, 3)
        assert bench.user.get(f"/v1/jobs/{job}/metrics").json()["items"][-1]["step"] == 5
        assert [item["kind"] for item in bench.backend.queries.events(job, 0, 99)].count("ANOMALY") == 1


def test_a_warning_during_training_is_one_event_whichever_ranks_report_it(tmp_path, database):
    figures = {"layer": 1, "total": 8, "first": 1, "last": 200, "affected": 1, "layers": 2}
    notes = [Reason.of("reward_none_wins", reward=name) for name in ("judge", "length")]
    notes += [Reason.of("note_pynative"), *(Reason.of("note_idle_experts", count=n, **figures) for n in (3, 4))]
    with closing(Bench(tmp_path, database)) as bench:
        job = train(bench)
        for _ in range(2):
            bench.lead().bulk.keep(job, [Record("note", 1, 200, str(each), 0.0, each.parts) for each in notes], NOW)
        assert [item["text"] for item in bench.backend.queries.events(job, 0, 99, "NOTE")] == notes[:-1]
