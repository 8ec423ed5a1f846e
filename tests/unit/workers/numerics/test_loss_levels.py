"""The decisions of `on_anomaly` on simulated runs, in which the data gets harder or the weights diverge."""

import math
from dataclasses import dataclass, field

import msgspec
import numpy as np
import pytest
from msgspec.structs import replace

from tests.support.messages import has_code
from workers.common.wire.protocol import AnomalyPolicy
from workers.numerics.policies import anomalies
from workers.numerics.policies.anomalies import History, StepReading

SKIP = AnomalyPolicy("skip", budget=10, window=100, loss_factor=2, gradient_factor=5, rollback_steps=100)
ROLLBACK = replace(SKIP, action="rollback")
BOTH = pytest.mark.parametrize("policy", [SKIP, ROLLBACK], ids=["skip", "rollback"])
NOISE = np.random.default_rng(0).lognormal(0, [0.03, 0.2], (10_007, 2)).tolist()
"""The factors by which a batch changes the loss and the gradient norm."""


def learn(updates):
    """Return a language model's loss, which falls as a power law from that of uniform guessing."""
    return 2 + 10 / (1 + updates / 5) ** 0.5


def during(steps, value):
    return lambda step: value if step in steps else 1


def after(last, value):
    return during(range(last + 1, 10**6), value)


@dataclass
class Run:
    """A model whose loss is the product of its progress, its damage and the batch's difficulty."""

    policy: AnomalyPolicy = SKIP
    difficulty: object = lambda step: 1
    steepness: object = lambda step: 1
    """The factor by which a step's batch changes the gradient norm."""
    harm: object = lambda step: 1
    """The factor by which a step's update changes the damage."""
    curve: object = learn
    phases: tuple = ()
    history: History = History()  # noqa: RUF009
    weights: list = field(default_factory=lambda: [(0, 1)])
    """The number of updates and the damage after each step."""
    controls: int = 0
    events: list = field(default_factory=list)

    def compute_loss(self, step):
        updates, damage = self.weights[-1]
        return self.curve(updates) * damage * self.difficulty(step) * NOISE[step % len(NOISE)][0]

    def read_step(self, step, total):
        start = max((each for each in self.phases if each < step), default=0)
        control = anomalies.plan_control(self.history, self.policy, step, start, total)
        self.controls += control is not None
        norm = self.steepness(step) * NOISE[step % len(NOISE)][1]
        context = {"phase_start": start, "control_loss": control and self.compute_loss(control)}
        return StepReading(step, self.compute_loss(step), norm, math.isfinite(norm), **context)

    def train(self, total, until=None):
        """Train up to a step, or to the end. Return the failure, if any."""
        for step in range(len(self.weights), (until or total) + 1):
            self.history = anomalies.add_restore_point(self.history, self.policy, step - 1)
            reading = self.read_step(step, total)
            anomaly = anomalies.find_anomaly(self.history, self.policy, reading, total)
            if anomaly and anomaly.action == "fail":
                return anomaly.describe("", self.policy)
            if not anomaly and (event := anomalies.describe_new_level(self.history, self.policy, reading)):
                self.events.append(event)
            self.history = anomalies.add_step(self.history, self.policy, reading, anomaly)
            updates, damage = self.weights[anomaly.restore_step if anomaly else -1]
            self.weights.append((updates, damage) if anomaly else (updates + 1, max(damage * self.harm(step), 1)))
        return None

    @property
    def dropped(self):
        return [bad for bad, _ in self.history.dropped]


CHANGES = pytest.mark.parametrize(
    "change", [{"difficulty": after(500, 3)}, {"steepness": after(500, 30)}], ids=["loss", "norm"]
)


@BOTH
@CHANGES
def test_an_announced_change_costs_no_step(policy, change):
    run = Run(policy, phases=(500,), **change)
    assert (run.train(1000), run.dropped, run.events, run.controls) == (None, [], [], 0)


@CHANGES
def test_an_unannounced_change_costs_ten_steps_and_no_budget(change):
    run = Run(replace(SKIP, budget=1), **change)
    assert (run.train(1000), run.dropped, run.controls, run.history.excused) == (None, [*range(501, 511)], 1, 10)
    [event] = run.events
    assert has_code(event, "anomaly_new_level", step="511", count="10")


@CHANGES
def test_an_unannounced_change_costs_one_rollback(change):
    run = Run(ROLLBACK, **change)
    assert (run.train(1000), run.history.dropped) == (None, ((501, 400),))


def test_a_change_of_every_second_batch_becomes_the_new_level():
    run = Run(difficulty=during(range(501, 1000, 2), 3), policy=replace(SKIP, budget=11))
    assert (run.train(1000), run.dropped, run.history.excused) == (None, [*range(501, 521, 2)], 10)


@pytest.mark.parametrize("phases", [(), (480,)], ids=["plain", "new phase"])
@pytest.mark.parametrize("bad", [range(501, 505), range(501, 511), range(501, 700, 3)], ids=["4", "10", "periodic"])
def test_bad_batches_are_all_skipped_and_leave_the_limit_alone(bad, phases):
    run = Run(replace(SKIP, budget=100), lambda step: 100 if step in bad else during([712], 3)(step), phases=phases)
    assert (run.train(1000), run.dropped, run.events) == (None, [*bad, 712], [])


def test_consecutive_spikes_use_one_unit_of_the_budget():
    run = Run(replace(SKIP, budget=2), during([300, 301, 302, 400, 401, 500], 5))
    assert has_code(run.train(1000), "anomaly_budget_spent", step="500")


def test_a_non_finite_step_is_skipped_at_the_start_of_a_phase():
    run = Run(difficulty=after(500, 3), steepness=during([501, 503], math.nan), phases=(500,))
    assert (run.train(1000), run.dropped) == (None, [501, 503])


@BOTH
def test_a_ramp_of_the_data_drops_no_step(policy):
    run = Run(policy, difficulty=lambda step: 1.003 ** max(0, step - 500))
    assert (run.train(1500), run.dropped) == (None, [])
    assert 2 <= run.controls <= 4, "the loss grows by a factor of 20"


@BOTH
@pytest.mark.parametrize(("rate", "last"), [(1.001, 1500), (1.02, 600), (1.5, 560)])
def test_a_loss_that_keeps_rising_stops_the_job(policy, rate, last):
    run = Run(policy, harm=after(500, rate))
    assert has_code(run.train(2000), "control_loss_rose")
    assert len(run.weights) <= last


@BOTH
@pytest.mark.parametrize(("harm", "total"), [(after(500, 1.2), 520), (after(503, 1.5), 1000)], ids=["end", "phase"])
def test_neither_the_end_nor_a_phase_hides_a_rising_loss(policy, harm, total):
    assert has_code(Run(policy, harm=harm, phases=(500,)).train(total), "anomaly_diverged")


@pytest.mark.parametrize(
    ("total", "phases", "step"),
    [(1000, (), 511), (504, (), 504), (1000, (503,), 504)],
    ids=["lasting", "last step", "phase"],
)
def test_destroyed_weights_stop_a_job_that_skips(total, phases, step):
    failure = Run(harm=during([500], 4), phases=phases).train(total)
    assert has_code(failure, "anomaly_diverged", step=str(step), kept=str(step - 1))
    assert has_code(failure, "control_loss_rose", step="500")


def test_a_rollback_undoes_destroyed_weights():
    run = Run(ROLLBACK, harm=during([500], 4))
    assert (run.train(1000), run.history.dropped, run.weights[-1]) == (None, ((501, 400),), (899, 1))


def test_weights_that_keep_most_of_their_progress_may_recover():
    run = Run(harm=lambda step: 20 if step == 500 else 0.99, curve=lambda updates: 0.001 + 0.9**updates)
    assert (run.train(1000), run.dropped, run.weights[-1][1]) == (None, [*range(501, 511)], 1)


def test_repeated_damage_adds_up():
    """Each update alone loses less than a third of the progress."""
    run = Run(harm=lambda step: {500: 4, 650: 4, 800: 2.6}.get(step, 1), curve=lambda updates: 0.01 + 0.9**updates)
    assert has_code(run.train(2000), "anomaly_diverged")


def test_non_finite_steps_are_blamed_on_the_weights_only_if_the_control_batch_fails_too():
    policy = replace(SKIP, budget=50)
    assert has_code(Run(policy, harm=during([500], math.inf)).train(1000), "control_non_finite", step="500")
    assert Run(policy, during(range(501, 531), math.nan)).train(1000) is None
    assert has_code(Run(policy, after(500, math.nan)).train(1000), "anomaly_budget_spent", step="551")


@pytest.mark.parametrize("start", [500, 501, 505, 510, 511])
def test_a_branch_decides_as_the_run_from_step_0(start):
    whole = Run(difficulty=after(500, 3))
    branch = Run(difficulty=after(500, 3))
    branch.train(1000, until=start)
    branch.history = msgspec.json.decode(msgspec.json.encode(branch.history), type=History).start_job(start)
    assert (branch.train(1000), whole.train(1000)) == (None, None)
    assert (branch.weights, branch.history.lowest) == (whole.weights, whole.history.lowest)


@pytest.mark.parametrize(("start", "fails"), [(500, False), (510, True)], ids=["another loss", "diverged parent"])
def test_a_resumed_job_may_have_another_loss_function(start, fails):
    run = Run(harm=during([500], 4))
    run.train(1000, until=start)
    run.history = run.history.start_job(start)
    assert (run.train(1000) is not None) == fails


def test_a_job_that_release_0_4_left_skipping_trains_again():
    history = History((3.0,) * 100, (1.0,) * 100, dropped=tuple((step, step - 1) for step in range(501, 531)))
    run = Run(replace(SKIP, budget=100), after(500, 3), history=history, weights=[(500, 1)] * 531)
    assert (run.train(1000), run.dropped) == (None, [*range(501, 541)])


@pytest.mark.parametrize("steps", [10_000, pytest.param(500_000, marks=pytest.mark.endurance)])
def test_a_long_run_drops_only_its_bad_steps(steps):
    """It has an announced and an unannounced change, and a non-finite step and a burst in every 2,000."""
    phase = steps // 2
    shift = steps * 4 // 5
    spikes = {first + offset for first in range(700, steps, 2000) for offset in range(3)}
    non_finite = set(range(1500, steps, 2000))
    run = Run(replace(SKIP, budget=steps // 500), steepness=during(non_finite, math.nan), phases=(phase,))
    run.difficulty = lambda step: after(phase, 2.5)(step) * after(shift, 3)(step) * during(spikes, 4)(step)
    assert run.train(steps) is None
    assert run.dropped == sorted({*spikes, *non_finite, *range(shift + 1, shift + 11)})
    assert run.controls == 1
    assert len(msgspec.json.encode(run.history)) < 25_000


@pytest.mark.parametrize(("loss", "is_blamed"), [(3.9, False), (4.1, True), (math.nan, True)])
def test_the_weights_are_blamed_if_a_trained_batch_has_become_a_spike(loss, is_blamed):
    assert anomalies.blames_weights(History(losses=(2.0, 1.0)), SKIP, loss) == is_blamed
