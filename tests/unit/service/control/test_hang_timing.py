"""Hang detection with steps of 9 s, on a simulated clock: the hosts' real rules feed the controller's.

Without progress counters, the hosts apply only the activity timeouts, which are those of release 0.4.0.
"""

import math
import random
from dataclasses import dataclass, replace
from statistics import NormalDist, median

import msgspec
import pytest

from service.control.health.hang import find_hung_ranks
from service.control.state.observation import Seen
from service.controller.reconciler import PROGRESS_INTERVAL
from tests.support.builders import live, report
from workers.common.wire.activity import Activity
from workers.host.hang_evidence import STACK_TIMEOUT_SECONDS
from workers.host.hang_rules import ProcessCounters, ProcessSample, add_sample, detect_hang
from workers.host.supervised_rank import RANK_POLL_SECONDS

GROUP = live(hosts=(1, 2, 3, 4))
NODES = {1: "a", 2: "b", 3: "c", 4: "c"}
PATIENCE = 60.0
PASS_SECONDS = 1.9
LAST_STEP = 4
REACTION_SECONDS = STACK_TIMEOUT_SECONDS + PROGRESS_INTERVAL.total_seconds()
"""The host reads the stack before it reports, and the controller may notice the report only at its next resync."""
HANG_SECONDS = 400
STILL = ProcessCounters()


@dataclass(frozen=True)
class Span:
    """What a rank does between two increments of its progress counter."""

    activity: Activity
    seconds: float
    cores: float = 1.0
    threads: str = "RS"
    is_compiling: bool = False
    io_per_second: float = 0.0
    growth_per_second: float = 0.0
    """Of the resident memory, in bytes."""
    waits_per_second: float = 0.0


def asleep(activity, seconds, threads="S", **rates):
    return Span(activity, seconds, 0.0, threads, **rates)


def draw_passes(rng, count=4):
    """Sequence lengths differ, so the times of a pass are log-normal."""
    seconds = [PASS_SECONDS * rng.lognormvariate(0, 0.15) for _ in range(count)]
    return [span for each in seconds for span in (Span(Activity.FETCH, 0.01), Span(Activity.COMPUTE, each))]


def build_timelines(rng, extras):
    """Return each host's (end time, step, typical step time, span), and the start time of the last extra spans."""
    timelines = {host: [] for host in NODES}
    durations = [9.0] * 32
    now = 0.0
    began = None
    for step in range(LAST_STEP + 1):
        work = {host: draw_passes(rng) for host in NODES}
        place = rng.randrange(8)
        for host in NODES:
            if extra := extras.get((host, step)):
                began = now + sum(span.seconds for span in work[host][:place])
                work[host][place:place] = extra
        slowest = max(sum(span.seconds for span in spans) for spans in work.values())
        for host, spans in work.items():
            wait = asleep(Activity.SEND, slowest - sum(span.seconds for span in spans) + 0.5)
            at = now
            for span in (*spans, wait, Span(Activity.APPLY, 0.3)):
                at += span.seconds
                timelines[host].append((at, step, median(durations[-32:]), span))
        durations.append(slowest + 0.8)
        now += durations[-1]
    return timelines, began


def list_diagnoses(rng, timeline, has_progress):
    """Sample one rank as its host does, and return the (time, diagnosis) of each change."""
    changes = [(0.0, None)]
    history = None
    at = rng.uniform(0, RANK_POLL_SECONDS)
    cpu = 0.0
    for counter, (end, step, usual, span) in enumerate(timeline):
        rates = (span.io_per_second, span.growth_per_second, span.waits_per_second)
        while at < end:
            cpu += span.cores * RANK_POLL_SECONDS
            progress = counter if has_progress else None
            threads = frozenset(span.threads)
            counters = ProcessCounters(*(int(rate * at) for rate in rates)) if any(rates) else STILL
            sample = ProcessSample(at, "S", cpu, span.activity, step, span.is_compiling, 0, progress, threads, counters)
            history = add_sample(history, sample)
            stuck = detect_hang(history, usual, PATIENCE)
            stuck = stuck and msgspec.structs.replace(stuck, seconds=0.0)
            if stuck != changes[-1][1]:
                changes.append((at, stuck))
            at += RANK_POLL_SECONDS
    return changes


def detect(extras, seed=0, *, has_progress=True, silent=()):
    """Return the hosts that the controller excludes, and the seconds after the last extra spans began."""
    rng = random.Random(seed)
    timelines, began = build_timelines(rng, extras)
    hosts = {host: report(host) for host in NODES}
    hosts = {
        host: replace(each, report=msgspec.structs.replace(each.report, node=NODES[host]), is_silent=host in silent)
        for host, each in hosts.items()
    }
    changes = [
        (at, host, stuck)
        for host in NODES.keys() - set(silent)
        for at, stuck in list_diagnoses(rng, timelines[host], has_progress)
    ]
    for at, host, stuck in sorted(changes, key=lambda change: change[0]):
        hosts[host] = replace(hosts[host], report=msgspec.structs.replace(hosts[host].report, stuck=stuck))
        if hung := find_hung_ranks(GROUP, GROUP.hosts, Seen(hosts), GROUP.hosts):
            return set(hung), at + REACTION_SECONDS - began
    return set(), math.inf


HANGS = {
    "a deadlock or a hung device": ((2,), asleep(Activity.COMPUTE, HANG_SECONDS), ()),
    "an infinite loop": ((2,), Span(Activity.COMPUTE, HANG_SECONDS), ()),
    "a thread blocked in the device's driver": ((2,), asleep(Activity.COMPUTE, HANG_SECONDS, "SD"), ()),
    "a deadlock in the dataset": ((2,), asleep(Activity.FETCH, HANG_SECONDS), ()),
    "a hung device that the rank polls": ((2,), asleep(Activity.COMPUTE, HANG_SECONDS, waits_per_second=1000), ()),
    "an infinite loop in the dataset that logs, and shares the GIL": (
        (2,),
        Span(Activity.FETCH, HANG_SECONDS, io_per_second=1000, waits_per_second=1),
        (),
    ),
    "an infinite loop in the optimizer": ((2,), Span(Activity.APPLY, HANG_SECONDS), ()),
    "all devices of a node": ((3, 4), asleep(Activity.COMPUTE, HANG_SECONDS), ()),
    "a frozen node": ((3, 4), asleep(Activity.COMPUTE, HANG_SECONDS), (3, 4)),
}


@pytest.mark.parametrize("name", HANGS)
def test_a_hang_is_detected_within_90_seconds(name):
    hosts, span, silent = HANGS[name]
    extras = {(host, 2): [span] for host in hosts}
    for seed in range(2):
        hung, seconds = detect(extras, seed, silent=silent)
        assert hung == set(hosts)
        assert seconds <= 90
    assert detect(extras, has_progress=False, silent=silent)[1] > 170


def test_the_own_work_of_a_waiting_peer_does_not_delay_the_detection():
    """If a rank hangs in its first pass, its peers begin to wait almost a step later."""
    extras = {(2, 2): [asleep(Activity.COMPUTE, HANG_SECONDS)]}
    assert max(detect(extras, seed)[1] for seed in range(8)) <= 8 * 9 + REACTION_SECONDS + 3


RAREST_PASS_SECONDS = PASS_SECONDS * math.exp(0.5 * NormalDist().inv_cdf(1 - 0.01 / (1024 * 500_000 * 4)))
"""With sigma 0.5, one in a hundred runs of 1,024 ranks and 500,000 steps has a longer pass."""
DELAYS = {
    "a rank that is 18 times slower": {(2, 2): [Span(Activity.COMPUTE, 18 * PASS_SECONDS)] * 4},
    "the rarest long sequence": {(2, 2): [Span(Activity.COMPUTE, RAREST_PASS_SECONDS)]},
    "a rank that waits for a core": {(2, 2): [Span(Activity.COMPUTE, 160, cores=0.02)]},
    "a recompilation": {(2, 2): [Span(Activity.COMPILE, 900)]},
    "operator compilation": {(2, 2): [Span(Activity.COMPUTE, 900, is_compiling=True)]},
    "a slow checkpoint": {(2, 2): [asleep(Activity.SAVE, 500)]},
    "an evaluation with little CPU time": {(2, 2): [Span(Activity.EVALUATE, 500, cores=0.01)]},
    "a long evaluation": {(2, 2): [Span(Activity.EVALUATE, 900)]},
    "a loader thread that waits for a disk": {(2, 2): [asleep(Activity.FETCH, 160, "SD")]},
    "a thread that downloads a file at 20 KB/s": {(2, 2): [asleep(Activity.FETCH, 160, io_per_second=20e3)]},
    "a dataset that retries once a minute": {(2, 2): [asleep(Activity.FETCH, 160, waits_per_second=1 / 60)]},
    "a dataset that builds an index": {(2, 2): [Span(Activity.FETCH, 160, growth_per_second=1e6)]},
    "a compilation in the user's own code": {(2, 2): [Span(Activity.COMPUTE, 160, growth_per_second=1e6)]},
    "a data server that stalls two nodes": {(host, 2): [asleep(Activity.FETCH, 160)] for host in (1, 2)},
    "a data server that stalls all nodes": {(host, 2): [asleep(Activity.FETCH, 900)] for host in NODES},
    "a data server that has stalled before": {
        (2, 1): [asleep(Activity.FETCH, 42)],
        (2, 3): [asleep(Activity.FETCH, 160)],
    },
    "two stalls, of which only one has a precedent": {
        (2, 1): [asleep(Activity.FETCH, 42)],
        **{(host, 3): [asleep(Activity.FETCH, 160)] for host in (1, 2)},
    },
}


@pytest.mark.parametrize("name", DELAYS)
def test_a_delay_is_not_a_hang(name):
    assert detect(DELAYS[name])[0] == set()


def test_endless_retries_get_the_activity_timeout():
    extras = {(2, 2): [asleep(Activity.FETCH, HANG_SECONDS, waits_per_second=1)]}
    hung, seconds = detect(extras)
    assert hung == {2}
    assert 170 < seconds < 190


def test_a_hang_after_long_pauses_gets_at_most_the_activity_timeout():
    extras = {(2, 1): [asleep(Activity.FETCH, 65)], (2, 3): [asleep(Activity.FETCH, HANG_SECONDS)]}
    hung, seconds = detect(extras)
    assert hung == {2}
    assert 170 < seconds <= detect(extras, has_progress=False)[1]


def test_a_pause_in_data_loading_does_not_delay_the_detection_of_a_hung_device():
    extras = {(2, 1): [asleep(Activity.FETCH, 65)], (2, 3): [asleep(Activity.COMPUTE, HANG_SECONDS)]}
    assert detect(extras)[1] <= 90
