"""Gradients on emulated NPUs: one hash and fingerprint on every path, the CPU's weights, and the bytes that move."""

import secrets
from collections import defaultdict
from types import SimpleNamespace

import msgspec
import numpy as np
import pytest

from service.settings import ROOT
from tests.cann.node import create_node
from tests.numerics.training.test_export import export
from tests.support.fork_servers import SERVERS
from tests.support.ranks.runs import train
from workers.common.local_spec import read_spec
from workers.common.messages.reason import kinds_in
from workers.common.wire.fingerprints import Fingerprint
from workers.common.wire.frames import send_frame
from workers.common.wire.protocol import Layout, Member, Plan, Restore, encode
from workers.local import LocalRun
from workers.numerics.sampling import split_evenly

pytestmark = [pytest.mark.mindspore, pytest.mark.timeout(900)]
PROGRAM = ROOT / "tests" / "programs" / "rounds"
GRADIENT_BYTES = 4 * (2 * (33 * 1001 + 16) + 2 * 24 * 16)
WITH_STANDBY = (0, 1), (1, 6), (6, 6)
"""The second rank has three subtrees, and the third none."""
SGD = {"sgd": True, "clip_norm": 0.2}
"""Unlike Adam's, these updates depend on the scale of the gradients."""


def list_members(run, layout, ranges=None):
    ranges = ranges or split_evenly(run.spec.micro_batch_count, len(run.ranks) // layout.network)
    return tuple(
        Member(host, host, rank.report.address, *ranges[host // layout.network]) for host, rank in enumerate(run.ranks)
    )


def run_generations(folder, ranks, generations, **spec):
    """Train three steps with each (layout, ranges, options of the plan), and return the ranks."""
    node = create_node(folder, ranks)
    spec |= {"environment": node.variables, "transport": "hccl", "steps": 3 * len(generations)}
    spec["params"] = spec.get("params", {}) | {"plans": len(generations)}
    spec["layout"] = {"optimizer": generations[0][0].optimizer}
    run = LocalRun(read_spec(PROGRAM) | spec, PROGRAM, ranks, folder / "ranks", SERVERS)
    try:
        run.wait_all(("ready",))
        before = None
        for number, (layout, ranges, options) in enumerate(generations, 1):
            members = list_members(run, layout, ranges)
            restore = None if before else Restore(0)
            plan = Plan("local", number, 1, members, secrets.token_hex(32), restore, layout=layout, **options)
            if before and before.layout != layout:
                plan = msgspec.structs.replace(plan, givers=before.members, given_in=before.layout)
            for rank in run.ranks:
                send_frame(rank.process.channel, encode(plan))
            run.wait_all(("training", "saving", "finished"), number)
            before = plan
        run.wait_all(("finished",), len(generations))
    finally:
        run.end()
    return run.ranks


def read_norms(records):
    return {each.step: each.value for each in records if each.name == "gradient_norm"}


def read_results(records, result):
    found = {each.step: Fingerprint.from_text(each.name) for each in records if each.kind == "fingerprint"}
    assert all(each.is_from_device for each in found.values())
    digests = {step: (each.gradients, each.blocks) for step, each in found.items()}
    return digests, read_norms(records), found[1].schema.initial_weights, result.weights_sha256


def read_largest(ranks, name):
    """Return the largest value of a reading in each step, in gradient sizes."""
    largest = defaultdict(float)
    for record in (record for rank in ranks for record in rank.records if record.name == name):
        largest[record.step] = max(largest[record.step], record.value / GRADIENT_BYTES)
    return largest


def compare_with_one_rank(folder, ranks, generations, **spec):
    (folder / "one").mkdir()
    environment = create_node(folder / "one", 1).variables
    alone = train(PROGRAM, 1, folder / "alone", **spec, environment=environment, steps=3 * len(generations))
    found = run_generations(folder, ranks, generations, **spec)
    records = [record for rank in found for record in rank.records]
    assert read_results(records, found[0].report.result) == read_results(alone.records, alone.result)
    return SimpleNamespace(
        norms=read_norms(records),
        alone=read_largest([alone], "host_device_bytes"),
        copied=read_largest(found, "host_device_bytes"),
        sent=read_largest(found, "hccl_bytes"),
        sent_late=read_largest(found, "late_bytes"),
        on_host=read_largest(found, "host_bytes"),
    )


def compare_with_cpu(folder, norms):
    """Compare the NPUs' gradient norms and final weights with a CPU's. The two share no code that scales gradients."""
    on_cpu = train(PROGRAM, 1, folder / "cpu", params=SGD, resources={}, steps=len(norms))
    assert norms == pytest.approx(read_norms(on_cpu.records), rel=1e-3)
    assert min(norms.values()) < SGD["clip_norm"] < max(norms.values()) / 1.5, "only some steps are clipped"
    weights = export(folder / "ranks")
    for name, expected in export(folder / "cpu").items():
        assert np.linalg.norm(weights[name] - expected) < 1e-3 * np.linalg.norm(expected), name


def test_all_paths_give_one_result_and_the_direct_one_keeps_the_gradients_on_the_device(tmp_path):
    generations = [
        (Layout(), None, {}),
        (Layout(), WITH_STANDBY, {}),
        (Layout(optimizer=3), None, {}),
        (Layout(stages=3), None, {}),
    ]
    # The node turns the conformance check off, so a sharded optimizer must not send further gradients for it.
    found = compare_with_one_rank(tmp_path, 3, generations, params=SGD, conformance="auto")
    compare_with_cpu(tmp_path, found.norms)
    assert max(found.alone[step] for step in range(2, 13)) < 0.1
    assert min(found.copied[step] for step in (1, 4, 7)) > 1.9
    assert max(found.copied[step] for step in (2, 3, 5, 6, 8, 9, 11, 12)) < 0.1
    assert found.on_host[1] > 0.05 > found.on_host[2] == 0
    assert found.sent_late[2] < 0.95 * found.sent[2]
    ring = 2 * (3 - 1) / 3
    assert found.sent[2] == pytest.approx(ring, rel=0.02)
    assert found.sent[8] < 1.1 * 1.5  # the owner of two of the four matrices sends them twice


@pytest.mark.endurance
def test_two_levels_give_the_result_of_one_rank(tmp_path):
    generations = [
        (Layout(), None, {}),
        (Layout(), ((0, 1), (1, 6), (6, 6), (6, 6)), {}),
        (Layout(optimizer=4), None, {}),
    ]
    found = compare_with_one_rank(tmp_path, 4, generations, params={"mesh": 2})
    assert found.sent[5] == pytest.approx(3 / 2 + 1 / 4 + 1 / 4 + 1 / 2, rel=0.02), "one level would send 3"


@pytest.mark.endurance
def test_combined_layouts_give_one_result_with_bf16_gradients(tmp_path):
    spec = {"compress": {"gradients": "bf16"}, "precision": {"compute": "bf16"}}
    generations = [
        (Layout(), None, {"is_grid": True}),
        (Layout(optimizer=2), None, {}),
        (Layout(stages=2), None, {}),
        (Layout(stages=2, optimizer=2), None, {}),
        (Layout(tensor=2), None, {}),
        (Layout(weights=2), ((0, 3), (3, 6)), {}),
        (Layout(weights=2, optimizer=2), ((0, 4), (4, 6)), {}),
    ]
    compare_with_one_rank(tmp_path, 4, generations, params={"splits": True}, **spec)


@pytest.mark.endurance
@pytest.mark.parametrize(
    "spec",
    [{"compress": {"gradients": "1bit"}}, {"precision": {"compute": "fp16"}, "audit": 0.5}],
    ids=["1bit", "audited fp16"],
)
def test_a_sharded_optimizer_gives_the_result_of_one_rank(tmp_path, spec):
    compare_with_one_rank(tmp_path, 2, [(Layout(optimizer=2), None, {})], **spec)


@pytest.mark.endurance
def test_bf16_gradients_are_sent_in_16_bits_in_graph_mode(tmp_path):
    found = compare_with_one_rank(
        tmp_path, 2, [(Layout(), ((0, 4), (4, 6)), {})], execution="graph", compress={"gradients": "bf16"}
    )
    assert found.sent[2] == pytest.approx(0.5, rel=0.02)


@pytest.mark.endurance
def test_the_conformance_check_gets_all_gradients_of_a_sharded_optimizer(tmp_path):
    ranks = run_generations(tmp_path, 2, [(Layout(optimizer=2), None, {})], conformance="on")
    [verdict] = ranks[0].report.result.conformance
    assert (verdict.outcome, "conformance_updates_agree" in kinds_in(verdict.reason)) == ("passed", True), verdict.text
