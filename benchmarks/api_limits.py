"""The `limits` section of `benchmarks.api`: latency of large and malformed requests, and of /healthz meanwhile."""

import gc
import multiprocessing
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from multiprocessing.connection import Connection

import httpx

from benchmarks.report import Report
from tests.large_requests import Selection, is_bounded, list_cases, list_routes, send_case

MAX_SECONDS = 1.0
MAX_HEALTH_SECONDS = 0.2
POLL_INTERVAL_SECONDS = 0.01


@dataclass(frozen=True, slots=True)
class Span:
    """The start and end of a request on the monotonic clock, which all processes share."""

    start: float
    end: float

    @property
    def seconds(self) -> float:
        """The latency."""
        return self.end - self.start


@dataclass(frozen=True, slots=True)
class Outcome:
    """The response to one case."""

    name: str
    span: Span
    status: int
    size: int
    is_bounded: bool


def poll_health(url: str, parent: Connection) -> None:
    """Poll /healthz until the parent sends a message, then send it the spans."""
    gc.freeze()  # a full collection of this process's imports would count as the server's latency
    spans: list[Span] = []
    with httpx.Client(base_url=url, timeout=60, trust_env=False) as client:
        client.get("/healthz").raise_for_status()
        parent.send("ready")
        while not parent.poll(POLL_INTERVAL_SECONDS):
            start = time.monotonic()
            client.get("/healthz").raise_for_status()
            spans.append(Span(start, time.monotonic()))
    parent.send(spans)


@contextmanager
def polling_health(url: str) -> Iterator[list[Span]]:
    """Poll from a child process, because building the cases holds this one's GIL. The list is filled on exit."""
    context = multiprocessing.get_context("spawn")
    spans = list[Span]()
    ours, theirs = context.Pipe()
    process = context.Process(target=poll_health, args=(url, theirs))
    process.start()
    theirs.close()  # so that `recv` fails if the child does
    try:
        ours.recv()
        yield spans
        ours.send("stop")
        spans += ours.recv()
    finally:
        process.terminate()
        process.join()


def send_cases(operator: httpx.Client, selection: Selection) -> Iterator[Outcome]:
    """Send the cases of every route, one at a time."""
    for name, route in list_routes(operator).items():
        for case in list_cases(operator, name, route, selection):
            start = time.monotonic()
            response = send_case(operator, name, route, case)
            span = Span(start, time.monotonic())
            size = len(response.content)
            yield Outcome(f"{name}, {case.name}", span, response.status_code, size, is_bounded(case, response))


def find_longest_poll(polls: Sequence[Span], during: Span) -> float:
    """Return the highest latency of the polls that overlap a request, in seconds."""
    return max((poll.seconds for poll in polls if poll.start < during.end and poll.end > during.start), default=0.0)


def measure_limits(url: str, token: str, report: Report, is_full: bool) -> None:
    """Send the cases to a running API, print those that miss a goal, and report the goals."""
    headers = {"authorization": f"Bearer {token}"}
    with polling_health(url) as polls, httpx.Client(base_url=url, headers=headers, timeout=60, trust_env=False) as api:
        outcomes = list(send_cases(api, Selection.ALL if is_full else Selection.SLOWEST))
    health = {outcome: find_longest_poll(polls, outcome.span) for outcome in outcomes}
    for outcome, seconds in health.items():
        if outcome.span.seconds > MAX_SECONDS or seconds >= MAX_HEALTH_SECONDS or not outcome.is_bounded:
            response = f"status {outcome.status} with {outcome.size} bytes after {outcome.span.seconds:.2f} s"
            sys.stderr.write(f"{outcome.name}: {response}, /healthz {1000 * seconds:.0f} ms\n")
    slowest = max(outcomes, key=lambda outcome: outcome.span.seconds)
    longest = max(poll.seconds for poll in polls)
    unbounded = sum(not outcome.is_bounded for outcome in outcomes)
    report.figures["limits"] = {
        "requests": len(outcomes),
        "polls": len(polls),
        "slowest request": slowest.name,
        "request during the slowest poll": max(health, key=health.__getitem__).name,
    }
    seconds = slowest.span.seconds
    report.goal("Large requests: each is answered within 1 s", seconds, seconds <= MAX_SECONDS)
    report.goal(
        "Large requests: no server error or oversized response", f"{unbounded} of {len(outcomes)}", not unbounded
    )
    report.goal("Large requests: /healthz stays under 200 ms", 1000 * longest, longest < MAX_HEALTH_SECONDS)
