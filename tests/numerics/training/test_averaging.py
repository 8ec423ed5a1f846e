"""The moving average of the weights equals NumPy's, leaves training unchanged, and survives layouts and failures."""

import re
from functools import cache
from itertools import pairwise
from unittest.mock import Mock, patch

import numpy as np
import pytest

from service.settings import ROOT
from tests.cann.traces import record
from tests.support.fork_servers import SERVERS
from tests.support.messages import has_code, pattern
from tests.support.ranks.runs import resume_training, train
from workers.common.errors import PeerLost, ProgramError
from workers.common.local_spec import read_spec
from workers.common.storage.checkpoints.lineage import branch, seal
from workers.common.storage.checkpoints.tensors import unpack
from workers.common.storage.checkpoints.verifying import find
from workers.common.storage.folder import FolderStorage
from workers.local import LocalRun
from workers.numerics.state import sha256_of
from workers.weights.reading import hash_weights, read_weights

pytestmark = pytest.mark.mindspore
CODE = ROOT / "tests" / "programs" / "averaged"
EACH_STEP = {"checkpoint": {"keep_every": 1}}
FROZEN = "0.bias"


def open_checkpoint(scratch, step=None):
    storage = FolderStorage(scratch / "storage")
    return storage, find(storage, "local", step)


def export(scratch, step=None, *, raw=False):
    weights = read_weights(*open_checkpoint(scratch, step), raw=raw)
    return unpack(b"".join(map(bytes, weights.encode(weights.list_files()["weights"]))))


def read_trained(scratch, step=None):
    return {name: value for name, value in export(scratch, step, raw=True).items() if not name.startswith("ema/")}


def list_notes(ended):
    return "\n".join(ended.reports[0].notes)


def collect_losses(records):
    return {(record.step, record.value) for record in records if record.name == "eval_loss"}


def assert_close(found, expected):
    assert found.keys() == expected.keys()
    for name, value in expected.items():
        np.testing.assert_allclose(found[name], value, rtol=1e-4, atol=1e-5, err_msg=name)


def blend(average, weights, decay):
    return {name: decay * value + (1 - decay) * weights[name].astype(float) for name, value in average.items()}


@cache
def train_plainly():
    """Return the average and its evaluation loss after each step, from plain MindSpore and float64 NumPy."""
    import mindspore as ms

    from tests.programs.averaged import program

    class Sum(ms.nn.SequentialCell):
        def construct(self, x):
            return sum(part(x) for part in self)

    def read(network):
        return {item.name: item.asnumpy().copy() for item in network.get_parameters()}

    def write(network, values):
        for item in network.get_parameters():
            if item.name in values:
                item.set_data(ms.Tensor(values[item.name].astype(np.float32)))

    network = program.make_network(Sum).set_train()
    copy = program.make_network(Sum).set_train(False)
    optimizer = program.make_optimizer(network.trainable_params())
    loss = ms.nn.MSELoss()
    differentiate = ms.value_and_grad(lambda x, y: loss(network(x), y), None, optimizer.parameters)
    average = read(network)
    history = {}
    steps = [step for step in range(1, 9) if step != program.BAD_STEP]
    for updates, step in enumerate(steps, 1):
        before = {name: value for name, value in read(network).items() if "moving" in name}
        results = []
        for ids in np.arange((step - 1) * program.BATCH, step * program.BATCH).reshape(4, -1):
            write(network, before)
            gradients = differentiate(ms.Tensor(program.INPUTS[ids]), ms.Tensor(program.LABELS[ids]))[1]
            results.append(([item.asnumpy() for item in gradients], read(network)))
        write(network, {name: np.mean([values[name] for _, values in results], 0) for name in before})
        optimizer(tuple(ms.Tensor(np.mean(each, 0)) for each in zip(*(x for x, _ in results), strict=True)))
        average = blend(average, read(network), program.ramp(updates))
        write(copy, average)
        inputs, labels = map(ms.Tensor, program.HELD_OUT)
        history[step] = average, float(loss(copy(inputs), labels))
    return history


def assert_matches_plain_training(ended, scratch):
    history = train_plainly()
    assert ended.result.step_counts.skipped == 1
    assert_close(export(scratch), history[8][0])
    expected = {step: history[step][1] for step in (2, 4, 6, 8)}
    assert dict(collect_losses(ended.records)) == pytest.approx(expected, rel=1e-4)


@pytest.fixture(scope="module")
def baseline(tmp_path_factory):
    scratch = tmp_path_factory.mktemp("averaged")
    return train(CODE, 1, scratch, keep_best={"metric": "loss"}, conformance="on", **EACH_STEP), scratch


@pytest.fixture(scope="module")
def unaveraged(tmp_path_factory):
    scratch = tmp_path_factory.mktemp("unaveraged")
    return train(CODE, 1, scratch, params={"decay": None}, **EACH_STEP), scratch


def test_the_export_and_the_evaluations_are_those_of_a_plain_loop(baseline):
    ended, scratch = baseline
    assert_matches_plain_training(ended, scratch)
    assert sha256_of(export(scratch, 3)) == sha256_of(export(scratch, 2)), "the step was skipped"
    assert has_code(list_notes(ended), "ema_in_use")
    decay = read_weights(*open_checkpoint(scratch)).metadata["ema_decay"]
    assert float(decay) == pytest.approx(0.9 * (1 - np.exp(-7 / 2)))
    [verdict] = ended.result.conformance
    assert verdict.outcome == "passed", verdict.text
    assert has_code(verdict.text, "conformance_evaluation_agrees")
    assert has_code(verdict.text, "conformance_average")


def test_training_is_unchanged_and_the_hash_covers_both_sets_of_weights(baseline, unaveraged):
    ended, scratch = baseline
    plain, plain_scratch = unaveraged
    assert sha256_of(read_trained(scratch)) == plain.result.weights_sha256
    raw = export(scratch, raw=True)
    assert {f"ema/{name}" for name in export(scratch) if name != FROZEN} == raw.keys() - read_trained(scratch).keys()
    assert sha256_of(raw) == hash_weights(*open_checkpoint(scratch)) == ended.result.weights_sha256
    assert sha256_of(export(scratch, "best", raw=True)) == ended.result.best.weights_sha256
    assert not re.search("ema[_/]", str(open_checkpoint(plain_scratch)[1].manifest))


def test_failures_in_evaluations_and_a_restart_in_another_layout_change_nothing(baseline, tmp_path):
    expected, expected_scratch = baseline
    faults = [["abort", "evaluate", 2, [2]], ["kill", "evaluate", 6, [1]]]
    fields = {"layout": {"optimizer": 2, "stages": 2}, "params": {"faults": faults}, **EACH_STEP}
    run = LocalRun(read_spec(CODE) | fields, CODE, 4, tmp_path, SERVERS)
    try:
        run.wait_all(("ready",))
        run.send_plan(1)
        run.wait_all(("parked",), 1)
        run.send_plan(2)
        run.wait_all(("parked",), 2, [0, 2, 3])
    finally:
        run.end()
    losses = dict(collect_losses(expected.records))
    assert collect_losses(run.ranks[0].records) == {(2, losses[2]), (4, losses[4])}
    checkpoint = open_checkpoint(tmp_path)[1]
    assert checkpoint.step == 5
    assert hash_weights(*open_checkpoint(tmp_path)) == hash_weights(*open_checkpoint(expected_scratch, 5))
    [report, *_] = resume_training(CODE, 4, tmp_path, checkpoint.number + 1, layout={"optimizer": 2, "tensor": 2})
    assert report.restored.step == 5
    assert report.result.weights_sha256 == expected.result.weights_sha256
    assert report.result.evaluation == expected.result.evaluation


@pytest.mark.parametrize(
    ("ranks", "fields"),
    [
        (2, {"execution": "graph", "params": {"sliced": True}, "layout": {"tensor": 2}}),
        (2, {"execution": "graph", "layout": {"optimizer": 2}, "environment": {"MUSTER_TRANSFER_MODE": "copied"}}),
        (2, {"execution": "blocks", "layout": {"weights": 2}, "audit": 1}),
    ],
    ids=["sliced graph", "copying graph", "blocks"],
)
def test_compiled_programs_match_the_plain_loop(ranks, fields, tmp_path):
    assert_matches_plain_training(train(CODE, ranks, tmp_path, **fields), tmp_path)


def test_overflows_and_rollbacks_do_not_count_as_updates(tmp_path):
    from tests.programs.averaged.program import ramp

    fields = {"precision": {"compute": "fp16"}, "on_anomaly": "rollback", "anomaly": {"rollback_steps": 2}}
    ended = train(CODE, 1, tmp_path, steps=16, evaluate_every=0, **fields, **EACH_STEP)
    counts = ended.result.step_counts
    assert min(counts.overflowed, counts.rolled_back, counts.applied) > 0
    applied = {
        step: open_checkpoint(tmp_path, step)[1].manifest["head"]["step_counts"]["applied"] for step in range(17)
    }
    averages = {0: read_trained(tmp_path, 0)}
    for before, step in pairwise(applied):
        updates = applied[step]
        if updates > applied[before]:
            averages[updates] = blend(averages[updates - 1], read_trained(tmp_path, step), ramp(updates))
        assert_close(export(tmp_path, step), averages[updates])


def resume(source, scratch, decay):
    """Continue another job from step 6, as `start_from` does."""
    original, start = open_checkpoint(source, 6)
    storage = FolderStorage(scratch / "storage")
    with patch.object(storage, "copy", lambda old, new: storage.put(new, original.read(old))):
        branch(storage, start, "local")
    with patch.object(LocalRun, "below", seal(storage, "local", 1, 0).number):
        return train(CODE, 1, scratch, params={"decay": decay})


@pytest.mark.parametrize(("decay", "code"), [(0.75, "ema_added"), (0.75, "ema_decay_changed"), (None, "ema_removed")])
def test_a_resumed_job_may_add_change_or_remove_the_average(baseline, unaveraged, decay, code, tmp_path):
    source = unaveraged[1] if code == "ema_added" else baseline[1]
    ended = resume(source, tmp_path, decay)
    assert has_code(list_notes(ended), code)
    assert sha256_of(read_trained(tmp_path)) == unaveraged[0].result.weights_sha256
    expected = export(source, 6)
    for step in (7, 8):
        expected = blend(expected, read_trained(source, step), decay or 0)
    assert_close(export(tmp_path), expected)


def make_model(shapes):
    """Return a model's transfer for weights of these shapes, and the weights' values."""
    from mindspore import Parameter, Tensor

    from workers.compute.device.arrays import select_transfer_mode, to_device
    from workers.compute.device.transfer import create_transfer
    from workers.compute.optimizers.averaging import allocate_averages
    from workers.compute.optimizers.memory import bind

    select_transfer_mode()
    rng = np.random.default_rng(0)
    values = {f"w{index}": np.array(rng.standard_normal(shape), np.float32) for index, shape in enumerate(shapes)}
    parameters = {name: Parameter(Tensor(value), name) for name, value in values.items()}
    for name, item in parameters.items():
        bind(item, to_device(values[name].copy()))
    return create_transfer(parameters | allocate_averages([*parameters.values()], {}), []), values


def test_a_checkpoint_in_progress_and_a_lost_peer_see_only_the_trained_weights():
    from workers.rank.generation import Generation

    transfer, values = make_model([(3,)])
    seen = []
    rank_state = Mock(engine=Mock(model=Mock(transfer=transfer, averaged=["w0"])))
    rank_state.checkpointing.fence = lambda poll: seen.append(transfer.read("w0").tolist())
    generation = Generation(rank_state, Mock(), Mock(), Mock())

    def lose_peer():
        seen.append(transfer.read("w0").tolist())
        raise PeerLost(1, "closed")

    with patch.object(Generation, "share_weights"), pytest.raises(PeerLost), generation.using_averages():
        lose_peer()
    assert [*seen, transfer.read("w0").tolist()] == [values["w0"].tolist(), [0, 0, 0], values["w0"].tolist()]


def average_twice():
    """Return the weights while they hold their averages, their values afterwards, and the updates' costs."""
    from workers.compute.optimizers.averaging import CHUNK_ELEMENTS, swapping_averages, update_averages

    transfer, values = make_model([(), (3, 5), (CHUNK_ELEMENTS + 3,)])
    for name in values:  # completes the uploads
        transfer.read(name)
    with record() as trace:
        update_averages(transfer, [*values], 0.9)
        update_averages(transfer, [*values], 0.7)
    with swapping_averages(transfer, [*values]):
        averages = {name: transfer.read(name).copy() for name in values}
    counts = trace.uploaded_bytes, trace.downloaded_bytes, trace.synchronizations, len(trace.compiled_kernels)
    return averages, {name: transfer.read(name) for name in values}, counts


def test_an_npu_averages_without_transfers_or_waits(npu):
    averages, weights, counts = npu.call(average_twice)
    assert_close(averages, {name: (1 - 0.9 * 0.7) * value for name, value in weights.items()})
    assert weights["w1"].all()
    assert counts == (0, 0, 0, 0)


def test_a_weight_in_16_bits_is_refused():
    from mindspore import Parameter

    from workers.compute.optimizers.averaging import allocate_averages

    with pytest.raises(ProgramError, match=pattern("ema_dtype", name="table", type="Float16")):
        allocate_averages([Parameter(np.zeros(3, np.float16), "table")], {})
