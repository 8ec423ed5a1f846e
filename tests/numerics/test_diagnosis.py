"""Fingerprints, bad steps and audits with real ranks."""

import pytest

from service.settings import ROOT
from tests.messages import has_code, pattern
from tests.numerics.runs import train
from workers.common.storage.folder import FolderStorage
from workers.common.storage.verifying import find
from workers.common.wire.fingerprints import Fingerprint
from workers.local import LocalFailed
from workers.numerics.audit import expected_ledger
from workers.numerics.sampling import Sampling

pytestmark = [pytest.mark.mindspore]
FAULTY, SAMPLING = ROOT / "tests" / "programs" / "faulty", Sampling(570, 6, 4, 0)


def sample_of(step):
    return int(SAMPLING.ids(step - 1, 4)[2])


def read_checksums(scratch, step):
    pieces = find(FolderStorage(scratch / "storage"), "local", step).manifest["pieces"]
    return {name: entry["xxh3"] for piece in pieces for name, entry in piece["tensors"].items()}


def read_history(run):
    found = {each.step: Fingerprint.from_text(each.name) for each in run.records if each.kind == "fingerprint"}
    events = {each.step: each.name for each in run.records if each.kind == "anomaly"}
    digests = [(each.gradients, each.blocks) for _, each in sorted(found.items())]
    return events, digests, found[1].roster.initial_weights, run.result.weights_sha256


@pytest.mark.parametrize(
    ("action", "kept", "layout"),
    [("skip", (2, 6, 20), {"tensor": 2}), ("rollback", (0, 0, 15), {"stages": 2, "optimizer": 2})],
)
def test_bad_steps_are_dropped_alike_in_any_layout(tmp_path, action, kept, layout):
    bad = {3: "nan", 7: "zero", 21: "spike"}
    spec = {"on_anomaly": action, "anomaly": {"rollback_steps": 5}}
    spec["params"] = {"bad": [[kind, sample_of(step)] for step, kind in bad.items()]}
    one = train(FAULTY, 1, tmp_path / "one", checkpoint={"every_steps": 1}, **spec)
    events, digests, *_ = history = read_history(one)
    assert ([*events], len(digests)) == ([*bad], 24)
    for step, earlier in zip(bad, kept, strict=True):
        assert f"(micro-batch 4, dataset index {sample_of(step)})" in events[step]
        assert read_checksums(tmp_path / "one", step) == read_checksums(tmp_path / "one", earlier)
        assert read_checksums(tmp_path / "one", step) != read_checksums(tmp_path / "one", step + 1)
    assert (
        one.result.ledger == expected_ledger(SAMPLING, 24, zip(bad, kept, strict=True)) != expected_ledger(SAMPLING, 24)
    )
    assert read_history(train(FAULTY, 4, tmp_path / "four", layout=layout, audit=0.2, **spec)) == history


def test_a_program_that_repairs_its_gradients_trains_on(tmp_path):
    run = train(FAULTY, 1, tmp_path, steps=4, params={"bad": [["zero", sample_of(2)]], "repairs": True})
    assert (run.result.steps, read_history(run)[0]) == (4, {})


@pytest.mark.parametrize(
    ("fault", "ranks", "layout", "expected"),
    [
        (("activation", [2], 0), 4, {"stages": 2}, pattern("corruption_permanent", ranks="2", trusted="4")),
        (("update", [1], 0x15A), 3, {}, pattern("corruption_permanent", ranks="1", trusted="4")),
        (("gradient", [1], 1), 2, {}, pattern("corruption_undecided", trusted="4")),
        (("gradient", [0, 1], 0), 2, {}, pattern("corruption_random", trusted="4")),
    ],
    ids=["activation", "update", "tie", "nondeterministic"],
)
def test_an_audit_names_the_rank_or_says_that_it_cannot(tmp_path, fault, ranks, layout, expected):
    params = {"fault": dict(zip(("kind", "hosts", "bits"), fault, strict=True), step=6)}
    with pytest.raises(LocalFailed, match=expected):
        train(FAULTY, ranks, tmp_path, layout=layout, audit=0.25, params=params)


def test_a_bad_step_that_another_rank_cannot_repeat_is_not_blamed_on_the_data(tmp_path):
    fault = {"kind": "gradient", "hosts": [1], "step": 14, "bits": 1 << 30}
    with pytest.raises(LocalFailed) as failed:
        train(FAULTY, 3, tmp_path, on_anomaly="skip", params={"fault": fault})
    assert has_code(str(failed.value), "corruption_permanent", ranks="1", trusted="13")
