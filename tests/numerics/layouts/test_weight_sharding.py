"""Weight sharding (ZeRO-3) keeps the weights, the fingerprints and the metrics of one rank."""

import json
import math
import os
import re
import secrets
import signal

import pytest

from service.settings import ROOT
from tests.support.eventually import eventually
from tests.support.fork_servers import SERVERS
from tests.support.messages import pattern
from tests.support.ranks.forked import run_module
from tests.support.ranks.runs import train
from workers.common.local_spec import read_spec
from workers.common.wire.fingerprints import Fingerprint
from workers.common.wire.frames import send_frame
from workers.common.wire.protocol import Layout, Member, Plan, encode
from workers.local import LocalRun
from workers.numerics.sampling import split_evenly

pytestmark = [pytest.mark.mindspore, pytest.mark.timeout(600)]
CODE = ROOT / "tests" / "programs" / "sharded"
PAIRS = Layout(weights=2)
REFUSED = {
    "between": ("weights_not_gathered", "layers.1.inner.down"),
    "foreign": ("weights_not_gathered", "layers.1.inner.up"),
    "reorder": ("weights_not_gathered", "layers.0.inner.down"),
    "write": ("refused_forward_changes", "intruder.inner.up"),
    "set_data": ("refused_forward_changes", "intruder.inner.up"),
    "channel": ("weights_side_channel", "intruder.kept"),
}


def summarize(result, records):
    """Return all that must not depend on the layout."""
    prints = ((each.step, Fingerprint.from_text(each.name)) for each in records if each.kind == "fingerprint")
    return {
        "result": (result.weights_sha256, result.ledger, result.evaluation, result.step_counts),
        "fingerprints": {(step, each.gradients, each.losses) for step, each in prints},
        "metrics": {(each.step, each.name, repr(each.value)) for each in records if each.kind == "metric"},
        "anomalies": {(each.step, each.name) for each in records if each.kind == "anomaly"},
    }


class GatedRun:
    """Sends plans to ranks that change their layout within their processes, and holds them after a few steps."""

    def __init__(self, run, gate):
        self.run = run
        self.gate = gate
        self.generation = 1
        self.layout = run.spec.layout.wire
        self.hosts = range(len(run.ranks))

    def list_members(self, hosts, layout):
        shares = split_evenly(self.run.spec.micro_batch_count, math.ceil(len(hosts) / layout.network))
        addresses = [self.run.ranks[host].report.address for host in hosts]
        return tuple(Member(at, host, addresses[at], *shares[at // layout.network]) for at, host in enumerate(hosts))

    def change(self, layout, hosts, smaller=None):
        """Plan a layout. The first full replica sends the state."""
        self.generation += 1
        source = {"givers": self.list_members(self.hosts[: self.layout.ranks], self.layout), "given_in": self.layout}
        members = self.list_members(hosts, layout)
        secret = secrets.token_hex(32)
        plan = Plan("local", self.generation, 1, members, secret, None, layout=layout, smaller=smaller, **source)
        for host in hosts:
            send_frame(self.run.ranks[host].process.channel, encode(plan))
        self.layout = layout
        self.hosts = hosts

    def advance(self):
        def has_trained():
            report = self.run.ranks[0].report
            assert [rank.report.failure for rank in self.run.ranks if rank.report.failure] == []
            self.gate.write_text(str(report.step + 2))
            return report.generation == self.generation and report.state == "training" and report.step > report.entered

        eventually(has_trained, 120)


def change_layouts(folder, layouts, params, **fields):
    """Start with four shards, and pass through `layouts`. Then kill a rank, and end with three shards."""
    fields |= {"steps": 4 * (len(layouts) + 4), "evaluate_every": 5}
    alone = train(CODE, 1, folder / "alone", params=params, **fields)
    gate = folder / "gate"
    gate.write_text("0")
    spec = read_spec(CODE) | fields | {"layout": {"weights": 4}, "params": params | {"gate": str(gate)}}
    run = LocalRun(spec, CODE, 4, folder / "sharded", SERVERS)
    try:
        run.wait_all(("ready",))
        run.send_plan(1)
        gated = GatedRun(run, gate)
        gated.advance()
        for layout in (*layouts, PAIRS):
            gated.change(layout, range(4))
            gated.advance()
        gate.write_text(str(run.ranks[0].report.step + 3))
        os.kill(run.ranks[3].report.pid, signal.SIGKILL)
        run.wait_all(("parked",), gated.generation, range(3))
        gated.change(PAIRS, range(3), smaller=Layout())
        gated.advance()
        gated.change(Layout(weights=3), range(3))
        gate.write_text("1000")
        run.wait_all(("finished",), gated.generation, range(3))
    finally:
        run.end()
    found = summarize(run.ranks[0].report.result, [record for rank in run.ranks for record in rank.records])
    assert found == summarize(alone.result, alone.records)
    assert len(found["fingerprints"]) == fields["steps"]
    assert found["anomalies"]


def test_layout_changes_and_a_kill_keep_all_results(tmp_path):
    params = {"rare": "skip", "poisoned": True, "drops": True, "ema_decay": 0.8}
    change_layouts(tmp_path, [Layout()], params, on_anomaly="skip")


@pytest.mark.endurance
def test_pipelines_and_rollbacks_keep_all_results(tmp_path):
    layouts = [Layout(stages=2, schedule=schedule, weights=2) for schedule in ("1f1b", "gpipe", "interleaved")]
    layouts += [Layout(tensor=2, weights=2), Layout(optimizer=2, weights=2)]
    limits = {"budget": 100, "rollback_steps": 1}
    change_layouts(tmp_path, layouts, {"poisoned": True, "ema_decay": 0.8}, on_anomaly="rollback", anomaly=limits)


@pytest.mark.parametrize(
    ("fields", "transfer_mode"),
    [
        ({"execution": "blocks", "recompute": "all", "conformance": "on", "audit": 1}, ""),
        ({"precision": {"compute": "fp16", "loss_scale": 8}, "compress": {"gradients": "bf16"}}, "copied"),
        ({"precision": {"compute": "fp16"}, "compress": {"gradients": "1bit"}, "steps": 8}, ""),
    ],
    ids=["compiled and checked", "fixed scale", "dynamic scale"],
)
def test_other_features_keep_all_results(fields, transfer_mode, tmp_path, monkeypatch):
    monkeypatch.setenv("MUSTER_TRANSFER_MODE", transfer_mode)
    fields = fields | {"params": {"rare": "skip"}}
    alone = train(CODE, 1, tmp_path / "alone", **fields | {"conformance": "off", "audit": 0})
    sharded = train(CODE, 2, tmp_path / "sharded", layout={"weights": 2}, **fields)
    assert summarize(sharded.result, sharded.records) == summarize(alone.result, alone.records)
    if "conformance" in fields:
        [verdict] = sharded.result.conformance
        assert (verdict.layout, verdict.outcome) == ("tensor=1,stages=1,weights=2", "passed"), verdict.text
        assert "layout.weights" in verdict.text, "the remedy for the unchecked evaluation must name this layout"


@pytest.fixture(scope="module")
def refusals(tmp_path_factory):
    folder = tmp_path_factory.mktemp("refusals")
    run_module("tests.numerics.layouts.sharded_refusals", "skip", *REFUSED, folder=folder)
    return json.loads((folder / "found.json").read_text())


def test_a_rank_trains_while_it_has_memory_for_another_layout(refusals):
    """The second rank is prepared in the process of the first, as a standby is."""
    assert refusals["skip"] == ["", ""]


@pytest.mark.parametrize("rare", REFUSED)
def test_the_owner_and_its_peer_refuse_an_untraced_use_by_name(rare, refusals):
    code, name = REFUSED[rare]
    for text in refusals[rare]:
        assert re.search(pattern(code), text), text
        assert name in text
