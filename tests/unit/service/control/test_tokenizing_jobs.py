"""Scheduling of tokenization jobs: scripts that follow the cluster's capacity, unlike training scripts."""

from dataclasses import replace

import pytest

from service.control.decide import decide
from service.control.lifecycle.stopping import describe_timeout
from service.control.scheduling.claims import Offer, claim_of
from service.control.state.job import Phase, Snapshot
from service.control.state.observation import Seen
from tests.support.builders import at, capacity, generation, job, live, report
from tests.unit.service.control.scheduling.builders import ELASTIC, FIFO, claim, offers_for
from tests.unit.service.control.test_scripts import HOSTS, closing, running, script, turn
from workers.common.messages.reason import Reason, in_ranks

RANKS = {"initial": 1, "min": 1, "max": 4}
TOKENIZE = {"script": "-m muster.tokenize --tokenizer=/t --output=/o /i", "resume": "script", "ranks": RANKS}
FREE = Offer(("a", "a"), "")


@pytest.mark.parametrize("config", [FIFO, ELASTIC])
@pytest.mark.parametrize(
    ("changes", "parts_left", "ranks"),
    [(TOKENIZE, 90, 3), (TOKENIZE, 2, 2), (TOKENIZE, None, 1), ({"ranks": RANKS}, 90, 1)],
)
def test_only_tokenization_starts_on_free_capacity_for_its_parts(config, changes, parts_left, ranks):
    progress = {"step": 5, "steps_total": 5 + parts_left} if parts_left else {}
    snapshot = Snapshot(job(Phase.WAITING, spec=script(**changes), **progress), None, ())
    offer = offers_for([claim_of(snapshot, config, at(1))], capacity(a=3), config)[snapshot.job.id]
    assert len(decide(snapshot, offer, Seen({}), at(1), lambda: "ab" * 32).hosts) == ranks


@pytest.mark.parametrize("config", [FIFO, ELASTIC])
def test_it_gives_ranks_back_to_a_waiting_job(config):
    state = running(spec=TOKENIZE)
    claims = [claim_of(Snapshot(state, live(), HOSTS), config, at(1)), claim("other", created=at(1).timestamp())]
    seen = {number: report(number, step=7) for number in (1, 2)}
    assert turn(state, seen, offer=offers_for(claims[:1], capacity(a=2), config)[state.id]).next is None
    offer = offers_for(claims, capacity(a=2), config)[state.id]
    assert (len(offer.released), offer.suspends) == (1, False)
    assert turn(state, seen, offer=offer).next.is_closing


@pytest.mark.parametrize(("parts", "added"), [(0, 0), (1, 0), (2, 1), (90, 3)])
def test_the_first_generation_grows_as_soon_as_it_has_counted_the_parts(parts, added):
    state = replace(running(spec=TOKENIZE), step=0, steps_total=parts)
    snapshot = Snapshot(state, replace(live(live_at=at(0)), hosts=(1,)), HOSTS[:1], last=1)
    offer = offers_for([claim_of(snapshot, FIFO, at(1))], capacity(a=8), FIFO)[state.id]
    assert len(offer.nodes) == added
    closing = decide(snapshot, offer, Seen({1: report(1, step=0, steps_total=parts)}), at(1), lambda: "ab" * 32).next
    assert (closing and closing.why) == (Reason.of("more", ranks=in_ranks(added)) if added else None)


def test_it_restarts_to_grow_only_if_that_pays():
    def decide_restart(now=60, entered=0, parts=100, pinned=None):
        state = running(spec=TOKENIZE, desired_ranks=pinned)
        seen = {number: report(number, step=7, entered=entered, steps_total=parts) for number in (1, 2)}
        closing = turn(state, seen, offer=FREE, now=now, current=live(live_at=at(0))).next
        return closing and closing.why

    assert decide_restart() == Reason.of("more", ranks="2 ranks")
    assert decide_restart(now=59) is None
    assert decide_restart(entered=6) is None
    assert decide_restart(parts=11) is None
    assert decide_restart(pinned=2) is None


def test_a_restart_claims_neither_a_checkpoint_nor_a_start_from_the_beginning():
    stopped = {number: report(number, "stopped", received=2, step=9, lived=2, entered=9) for number in (1, 2)}
    decision = turn(running(spec=TOKENIZE), stopped, closing(), now=3)
    assert decision.job.reason == Reason.of("tokenizing_waits", why=closing().why)
    state = job(Phase.LAUNCHING, generation=1, step=9, spec=script(**TOKENIZE))
    planned = generation(seal=1, addresses=("x", "y"))
    decision = turn(state, {number: report(number) for number in (1, 2)}, current=planned)
    assert decision.job.reason == Reason.of("tokenizing_on", ranks="2 ranks")


def test_its_timeout_suggests_a_clone_without_a_checkpoint():
    state = job(Phase.WAITING, spec=script(**TOKENIZE, max_runtime=60), step=7)
    assert describe_timeout(state) == Reason.of("max_runtime_tokenizing", seconds="60", job=state.id)
