"""Stragglers in on-policy jobs, from a rank's timers to the controller's decision, on a simulated clock."""

from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest

from service.control.lifecycle.draft import Draft
from service.control.policies.balance import assign_by_speed, propose_rebalance
from service.control.policies.stragglers import find_stragglers
from service.control.state.job import Phase, Snapshot
from service.control.state.observation import Seen
from tests.support.builders import at, host, job, live, report, spec
from workers.common.messages.reason import kind_of
from workers.rank.telemetry.step_times import MIN_STEPS_MEASURED, StepTimes
from workers.rollouts import timing

ROWS = 8
UNUSED_PHASES = dict.fromkeys(("exchange", "add", "tp_all_reduce", "bubble", "paced", "fetch", "read"), 0.0)


@pytest.fixture
def measure(monkeypatch):
    clock = SimpleNamespace(now=0.0, waited=0.0)
    monkeypatch.setattr(timing, "time", SimpleNamespace(perf_counter=lambda: clock.now))

    def measure_rank(*, decoding=1, training=1, prompt=50, tokens=100, rows=ROWS, waits=0, rewards=0):  # noqa: PLR0913
        """Return the report's fields. By default, decoding takes 10 s of a step, and training 0.4 s."""

        def sample_next(ids, cached, _):
            clock.now += decoding * len(ids) / ROWS * cached / 1000 + waits
            clock.waited += waits

        began = clock.now
        timer = timing.RolloutTimer(ROWS, lambda: clock.waited)
        timed = timer.time_batch(sample_next, prompt)
        for column in range(tokens):
            timed(np.zeros((rows, 1)), prompt + column, ())
        timer.trained_lengths.append(prompt + tokens)
        graph = 0.4 * training * ((prompt + tokens) / 150) ** 2
        total = clock.now - began + graph + rewards
        spent = SimpleNamespace(total=total, graph=graph, micro_batch_count=4, **UNUSED_PHASES)
        times = StepTimes()
        for _ in range(MIN_STEPS_MEASURED):
            times.add(spent, timer.summarize())
        return times.get_report_fields()

    return measure_rank


def observe(first, second):
    made = spec(ranks={"initial": 2}, shards=8, steps=1000, balance="measured")
    state = job(Phase.RUNNING, spec=made, generation=1, steps_total=1000)
    snapshot = Snapshot(state, live(), (host(1), replace(host(2), node="b")))
    return snapshot, Seen({1: report(1, **first), 2: report(2, **second)})


@pytest.mark.parametrize(
    ("first", "second", "code"),
    [
        pytest.param({}, {"decoding": 2, "training": 2}, "straggler_decoding", id="half speed"),
        pytest.param({}, {"decoding": 2, "tokens": 300}, "straggler_decoding", id="slow, with long completions"),
        pytest.param({"training": 30}, {"training": 60}, "straggler", id="slow only in training"),
        pytest.param({"training": 30}, {"training": 30, "tokens": 400}, None, id="long completions"),
        pytest.param({}, {"prompt": 500}, None, id="long prompts"),
        pytest.param({"rows": 2}, {}, None, id="the other has a partial batch"),
        pytest.param({}, {"waits": 1}, None, id="waits for a peer"),
        pytest.param({"rewards": 500}, {"decoding": 2}, None, id="rewards dominate"),
        pytest.param({"tokens": 400}, {"decoding": 2}, None, id="slow, but not last"),
    ],
)
def test_only_a_slower_node_that_delays_the_step_is_a_straggler(measure, first, second, code):
    found = find_stragglers(*observe(measure(**first), measure(**second)))
    assert {node: kind_of(why) for node, why in found.items()} == ({"b": code} if code else {})


def test_long_completions_do_not_move_micro_batches(measure):
    snapshot, seen = observe(measure(), measure(tokens=400))
    draft = Draft(snapshot.job, snapshot.generation, snapshot.hosts, seen, at(70), snapshot, [])
    assert (propose_rebalance(draft), assign_by_speed(draft, (1, 2))) == (None, ())
