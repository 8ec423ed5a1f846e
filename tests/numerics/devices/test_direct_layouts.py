"""Tensor parallelism, pipelines and state copies over HCCL, with real ranks on the emulator."""

import json
import secrets

import pytest

from service.settings import ROOT
from tests.cann.node import create_node
from tests.cann.passes import passing_doctor
from tests.support.eventually import eventually
from tests.support.fork_servers import SERVERS
from tests.support.ranks.runs import SPREAD, train
from workers.common.local_spec import read_spec
from workers.common.wire.frames import send_frame
from workers.common.wire.protocol import Layout, Member, Plan, Restore, encode
from workers.local import LocalRun
from workers.numerics.sampling import split_evenly

pytestmark = pytest.mark.mindspore
PROGRAM = ROOT / "tests" / "programs" / "direct"
GENERATIONS = {
    "interleaved": (Layout(stages=2, schedule="interleaved"), 2),
    "replicas": (Layout(), 2),
    "joined": (Layout(), 3),
    "tensor": (Layout(tensor=3), 3),
    "stages": (Layout(stages=3), 3),
}
"""The layout and the number of ranks."""
TOKENS = 3 * 2 * 1501
ACTIVATIONS = 15 * TOKENS
SAMPLE_BYTES = 2 * 4 * TOKENS
STATE_BYTES = 12 * 1546


def list_members(run, layout, count):
    shares = split_evenly(run.spec.micro_batch_count, count // layout.network)
    addresses = [rank.report.address for rank in run.ranks]
    return tuple(Member(host, host, addresses[host], *shares[host // layout.network]) for host in range(count))


def read_traffic(log, generation, kind):
    entries = map(json.loads, log.read_text().split("\n")[:-1] if log.exists() else ())
    return [entry for entry in entries if (entry["generation"], entry["kind"]) == (generation, kind)]


def run_generations(spec, folder, log):
    run = LocalRun(spec | {"layout": {"stages": 2, "schedule": "interleaved"}}, PROGRAM, 2, folder, SERVERS)
    try:
        run.add(Layout())
        run.wait_all(("ready",))
        before = None
        for number, (layout, count) in enumerate(GENERATIONS.values(), 1):
            is_changed = before is not None and before.layout != layout
            source = {"givers": before.members, "given_in": before.layout} if is_changed else {}
            restore = None if before else Restore(0)
            members = list_members(run, layout, count)
            before = Plan("local", number, 1, members, secrets.token_hex(32), restore, layout=layout, **source)
            for rank in run.ranks[:count]:
                send_frame(rank.process.channel, encode(before))
            run.wait_all(("training", "finished"), number, range(count))
            eventually(lambda: read_traffic(log, number, "step 0") or any(rank.exit for rank in run.ranks), 40)  # noqa: B023
        run.wait_all(("finished",), len(GENERATIONS))
    finally:
        run.end()
    return [rank.report.result for rank in run.ranks]


def test_every_layout_has_one_ranks_results_and_moves_its_tensors_between_the_devices(tmp_path):
    node = create_node(tmp_path, 3, tracing=False)
    common = {"environment": node.variables}
    log = tmp_path / "log.jsonl"
    params = {"log": str(log), "generations": len(GENERATIONS)}
    spec = read_spec(PROGRAM) | common | {"transport": "hccl", "audit": 0.01, "params": params}
    with passing_doctor(node):
        results = run_generations(spec, tmp_path / "direct", log)
    expected = train(PROGRAM, 1, tmp_path / "alone", **common).result
    for result in results:
        assert (result.weights_sha256, result.evaluation) == (expected.weights_sha256, expected.evaluation)

    def count_sent(name, kind="step 1"):
        return sum(entry["hccl"] for entry in read_traffic(log, [*GENERATIONS].index(name) + 1, kind))

    # Each boundary carries float16 values in both directions.
    assert count_sent("interleaved") == 3 * 2 * 2 * ACTIVATIONS
    assert count_sent("stages", "step 0") == 2 * 2 * 2 * ACTIVATIONS
    # The embedding and the two input gradients are float32, and the block's output bfloat16.
    ring = 2 * (3 - 1) * ((3 * 4 + 2) * ACTIVATIONS + 4 * 5 * TOKENS)
    assert ring <= count_sent("tensor") <= 1.1 * ring
    for name in "replicas", "joined":
        assert count_sent(name, "entry") == pytest.approx(STATE_BYTES, abs=16)
    for number in range(1, len(GENERATIONS)):  # a generation's first and last steps are audited on the host
        assert max(entry["host"] for entry in read_traffic(log, number, "step 1")) < 2 * SAMPLE_BYTES + STATE_BYTES


@pytest.mark.endurance
def test_a_pipeline_of_graphs_has_one_ranks_hash(tmp_path):
    node = create_node(tmp_path, 2)
    common = {"environment": node.variables, "resources": {"npu": 1}, "execution": "graph", "conformance": "off"}
    common |= {"epochs": None, "steps": 3, "compress": {"activations": "fp16"}}
    piped = train(SPREAD, 2, tmp_path / "piped", layout={"stages": 2}, transport="hccl", **common)
    assert min(record.value for record in piped.records if record.name == "hccl_bytes") > 0
    assert piped.result.weights_sha256 == train(SPREAD, 1, tmp_path / "alone", **common).result.weights_sha256
