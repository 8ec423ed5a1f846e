"""Fingerprints, bad steps and audits with real ranks."""

import math
from functools import cache

import numpy as np
import pytest

from api.cli.render import result_text
from benchmarks.service import MLP
from service.settings import ROOT
from tests.support.fork_servers import SERVERS
from tests.support.messages import has_code, pattern
from tests.support.ranks.runs import train
from workers import local
from workers.common.storage.checkpoints.index import locate_tensors
from workers.common.storage.checkpoints.verifying import find
from workers.common.storage.folder import FolderStorage
from workers.common.wire.fingerprints import Fingerprint
from workers.local import LocalFailed, run_local
from workers.numerics.ledger import expected_ledger
from workers.numerics.policies.loss_scale import INITIAL_SCALE
from workers.numerics.sampling import Sampling
from workers.weights.reading import open_tensor, read_weights

pytestmark = [pytest.mark.mindspore]
FAULTY = ROOT / "tests" / "programs" / "faulty"
SAMPLING = Sampling(570, 6, 4, 0)
BAD_STEPS = {3: "nan", 7: "zero", 21: "spike"}


def sample_of(step):
    return int(SAMPLING.ids(step - 1, 4)[2])


def read_checksums(scratch, step):
    pieces = find(FolderStorage(scratch / "storage"), "local", step).manifest["pieces"]
    return {name: entry["xxh3"] for piece in pieces for name, entry in piece["tensors"].items()}


def read_tensor(storage, checkpoint, key, dtype):
    [stored] = [
        tensors[key] for piece in checkpoint.manifest["pieces"] if key in (tensors := locate_tensors(storage, piece))
    ]
    return np.frombuffer(b"".join(open_tensor(storage, stored).read_chunks()), dtype).item()


def read_history(run):
    found = {each.step: Fingerprint.from_text(each.name) for each in run.records if each.kind == "fingerprint"}
    events = {each.step: each.name for each in run.records if each.kind == "anomaly"}
    digests = [(each.gradients, each.blocks) for _, each in sorted(found.items())]
    return events, digests, found[1].schema.initial_weights, run.result.weights_sha256


def train_with_bad_steps(action, ranks, scratch, **spec):
    spec |= {"on_anomaly": action, "anomaly": {"rollback_steps": 5}, "steps": 26}
    params = {"bad": [[kind, sample_of(step)] for step, kind in BAD_STEPS.items()]}
    return train(FAULTY, ranks, scratch, params=params, **spec)


@pytest.fixture(scope="module")
def train_alone(tmp_path_factory):
    """Return one rank's run with bad steps, and its folder, which has a checkpoint of each step."""

    @cache
    def run(action):
        scratch = tmp_path_factory.mktemp(action)
        return train_with_bad_steps(action, 1, scratch, checkpoint={"every_steps": 1}), scratch

    return run


@pytest.mark.parametrize(("action", "kept"), [("skip", (2, 6, 20)), ("rollback", (0, 0, 15))])
def test_bad_steps_are_named_and_dropped(train_alone, action, kept):
    one, scratch = train_alone(action)
    events, digests, *_ = read_history(one)
    dropped = [*zip(BAD_STEPS, kept, strict=True)]
    assert ([*events], len(digests)) == ([*BAD_STEPS], 26)
    for step, earlier in dropped:
        assert f"(micro-batch 4, dataset index {sample_of(step)})" in events[step]
        assert read_checksums(scratch, step) == read_checksums(scratch, earlier)
        assert read_checksums(scratch, step) != read_checksums(scratch, step + 1)
    assert one.result.ledger == expected_ledger(SAMPLING, 26, dropped) != expected_ledger(SAMPLING, 26)


@pytest.mark.parametrize(("action", "layout"), [("skip", {"tensor": 2}), ("rollback", {"stages": 2, "optimizer": 2})])
def test_bad_steps_are_dropped_alike_in_any_layout(tmp_path, train_alone, action, layout):
    four = train_with_bad_steps(action, 4, tmp_path, layout=layout, audit=0.2)
    assert read_history(four) == read_history(train_alone(action)[0])


def train_plainly(steps):
    """Return the weights after these steps' batches in plain MindSpore, starting from zeros."""
    import mindspore as ms

    x = np.random.default_rng(0).normal(size=(570, 8)).astype(np.float32)
    network = ms.nn.Dense(8, 1, "zeros", "zeros")
    train_step = ms.nn.TrainOneStepCell(
        ms.nn.WithLossCell(network, ms.nn.MSELoss()), ms.nn.Adam(network.trainable_params(), 0.01)
    )
    for step in steps:
        batch = x[np.concatenate([SAMPLING.ids(step - 1, micro_batch) for micro_batch in range(6)])]
        train_step(ms.Tensor(batch), ms.Tensor(batch[:, :1].copy()))
    return network.weight.asnumpy()


@pytest.mark.parametrize(("action", "applied"), [("skip", (1, 2, 3, 4, 5, 7, 8)), ("rollback", (1, 2, 7, 8))])
def test_the_weights_are_those_of_plain_mindspore_without_the_dropped_batches(tmp_path, action, applied):
    params = {"bad": [["nan", sample_of(6)]], "linear": True}
    train(FAULTY, 1, tmp_path, steps=8, params=params, on_anomaly=action, anomaly={"rollback_steps": 2})
    storage = FolderStorage(tmp_path / "storage")
    found = b"".join(read_weights(storage, find(storage, "local", 8)).open_key("weight").read_chunks())
    np.testing.assert_allclose(np.frombuffer(found, np.float32), train_plainly(applied)[0], atol=1e-6)


def test_an_fp16_job_names_a_nan_input_and_reports_its_steps(tmp_path, capfd, monkeypatch):
    """The optimizer's own counter and the loss scale confirm the counts."""
    monkeypatch.setattr(local, "ForkServers", lambda *_: SERVERS)
    changes = ["precision.compute=fp16", "on_anomaly=rollback", "anomaly.rollback_steps=3", "params.linear=true"]
    result = local.train(FAULTY, 2, [*changes, f"params.bad=[[nan, {sample_of(17)}]]"], tmp_path)
    storage = FolderStorage(tmp_path / "storage")
    state = read_weights(storage, checkpoint := find(storage, "local", 24))
    halvings = round(math.log2(INITIAL_SCALE / result["metrics"]["loss_scale"]))
    counts = {"applied": 24 - 5 - halvings, "skipped": 1, "overflowed": halvings, "rolled_back": 4}
    assert halvings > 0
    assert result["step_counts"] == counts
    assert read_tensor(storage, checkpoint, "optimizer/global_step", np.int32) == counts["applied"]
    assert {f"steps_{name}": str(count) for name, count in counts.items()}.items() <= state.metadata.items()
    assert [result["metrics"][f"steps_{name}"] for name in [*counts][1:]] == [1, halvings, 4]
    assert f"{counts['applied']} applied, 1 skipped, {halvings} overflowed, 4 rolled back" in result_text(result)
    [event] = [line for line in capfd.readouterr().err.splitlines() if has_code(line, "anomaly_rolled_back")]
    assert has_code(event, "anomaly_input")
    assert f"(micro-batch 4, dataset index {sample_of(17)})" in event


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("spec", "code"),
    [
        ({"precision": {"compute": "fp16", "loss_scale": 2**24}}, "overflow_static"),
        ({"precision": {"compute": "fp16"}, "steps": 1}, "no_update_overflows"),
        ({"on_anomaly": "rollback", "params": {"bad": [["spike", sample_of(22)]]}}, "rollback_too_long"),
    ],
    ids=["static", "short", "late-rollback"],
)
def test_a_job_that_has_hardly_trained_fails(tmp_path, spec, code):
    with pytest.raises(LocalFailed, match=pattern(code)):
        train(FAULTY, 1, tmp_path, **spec)


OUTLIER = """
import numpy as np
from mindspore import nn

def build(ctx):
    x = np.ones((49, 1), np.float32)
    y = x.copy()
    y[ctx.params["outlier"]] = 3
    network = nn.Dense(1, 1, "zeros", "zeros")
    return ctx.Program(network, lambda parameters: nn.SGD(parameters, 1e-4), (x, y), nn.MSELoss())
"""


def test_the_single_sample_at_the_end_of_an_epoch_is_no_spike(tmp_path):
    """With 49 samples, every third step has one. Its label is an outlier that a full step would average away."""
    (tmp_path / "program.py").write_text(OUTLIER)
    spec = {"program": "program:build", "execution": "eager", "shards": 6, "shard_batch": 4, "steps": 12}
    spec |= {"on_anomaly": "skip", "params": {"outlier": int(Sampling(49, 6, 4, 0).ids(11, 0)[0])}}
    run = run_local(spec, tmp_path, 1, tmp_path / "run", servers=SERVERS)
    losses = [each.value for each in run.records if each.name == "loss"]
    assert losses[-1] > 2 * max(losses[:-1])
    assert run.result.step_counts.applied == 12


def test_diverged_weights_are_named_instead_of_the_only_sample_of_a_step(tmp_path):
    """The first update makes every loss overflow. The second step is the end of the epoch."""
    (tmp_path / "program.py").write_text(OUTLIER.replace("1e-4", "1e30"))
    spec = {"program": "program:build", "execution": "eager", "shards": 6, "shard_batch": 8, "params": {"outlier": 0}}
    with pytest.raises(
        LocalFailed, match=pattern("anomaly_failed", step=2, samples=pattern("anomaly_weights", step=1))
    ):
        run_local(spec | {"steps": 2}, tmp_path, 1, tmp_path / "run", servers=SERVERS)


def test_ranks_that_share_the_hashing_of_large_gradients_record_the_same_fingerprints(tmp_path):
    """The gradients span two buckets, and the ranks' slices end within chunks."""
    spec = {"program": "program:build", "execution": "eager", "shards": 5, "shard_batch": 2, "steps": 2}
    spec["params"] = {"width": 1001, "samples": 20}
    one = run_local(spec, MLP, 1, tmp_path / "one", servers=SERVERS)
    copied = spec | {"audit": 1, "environment": {"MUSTER_TRANSFER_MODE": "copied"}}
    assert read_history(run_local(copied, MLP, 3, tmp_path / "three", servers=SERVERS)) == read_history(one)


def test_a_sample_that_overflows_only_the_batch_statistics_is_skipped(tmp_path):
    params = {"bad": [["huge", sample_of(2)]], "normalizes": True}
    [event] = read_history(train(FAULTY, 1, tmp_path, steps=3, params=params, on_anomaly="skip"))[0].values()
    assert has_code(event, "anomaly_buffer")
    assert f"dataset index {sample_of(2)}, " in event  # a variance needs two samples


def test_a_flip_in_the_first_copy_of_a_replicated_gradient_changes_that_steps_fingerprint(tmp_path):
    params = {"fault": {"kind": "gradient", "hosts": [0], "step": 2, "bits": 1 << 15, "once": True}}
    wrong = read_history(train(FAULTY, 2, tmp_path / "two", steps=2, layout={"tensor": 2}, params=params))[1]
    right = read_history(train(FAULTY, 1, tmp_path / "one", steps=2))[1]
    assert [one == other for one, other in zip(wrong, right, strict=True)] == [True, False]


def test_a_program_that_repairs_its_gradients_trains_on(tmp_path):
    run = train(FAULTY, 1, tmp_path, steps=4, params={"bad": [["zero", sample_of(2)]], "repairs": True})
    assert (run.result.steps, read_history(run)[0]) == (4, {})


@pytest.mark.sample(2)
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


@pytest.mark.sample(1)
@pytest.mark.parametrize(("hosts", "layout", "named"), [([1], {}, "1"), ([2, 3], {"tensor": 2}, "2, 3")], ids=str)
def test_an_audit_names_the_replica_that_loads_other_samples(tmp_path, hosts, layout, named):
    params = {"fault": {"kind": "samples", "hosts": hosts, "step": 6, "bits": 1 << 20}}
    with pytest.raises(LocalFailed, match=pattern("corruption_samples", ranks=named, trusted="4")):
        train(FAULTY, 3 * len(hosts), tmp_path, layout=layout, audit=0.25, params=params)


def test_a_bad_step_that_another_rank_cannot_repeat_is_not_blamed_on_the_data(tmp_path):
    fault = {"kind": "gradient", "hosts": [1], "step": 14, "bits": 1 << 30}
    with pytest.raises(LocalFailed) as failed:
        train(FAULTY, 3, tmp_path, on_anomaly="skip", params={"fault": fault})
    assert has_code(str(failed.value), "corruption_permanent", ranks="1", trusted="13")
