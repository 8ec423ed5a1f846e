"""Scheduling of cost profiling for automatic parallelism.

One host profiles the model's cells while its rank trains. In a multi-node job, it then measures link latency and
bandwidth with a host on another node.
"""

from collections.abc import Iterable

from service.control.state.job import Generation, Host, Snapshot
from service.control.state.membership import get_host_report
from service.control.state.observation import Seen
from workers.common.wire.costs import Survey
from workers.common.wire.features import Feature
from workers.common.wire.protocol import Measure, Member, Plan
from workers.common.wire.reports import HostReport


def plan_measurements(snapshot: Snapshot, generation: Generation, seen: Seen, term: int) -> dict[int, Measure]:
    """Return the outstanding profiling commands, by host."""
    if not snapshot.job.may_choose_layout:
        return {}
    capable = _capable_hosts(generation, seen)
    if capable and get_cost_profile(generation, seen) is None:
        return {next(iter(capable)): Measure(snapshot.last, term)}
    ends = find_unmeasured_link(snapshot.hosts, generation, seen)
    members = tuple(Member(rank, number, capable[number].listens, 0, 0) for rank, number in enumerate(ends))
    pair = Plan(snapshot.job.id, generation.number, term, members, generation.secret, None)
    return {number: Measure(snapshot.last, term, pair) for number in ends}


def get_cost_profile(generation: Generation, seen: Seen) -> Survey | str | None:
    """Return the cost profile, the error if profiling failed, or None while it is pending."""
    profiles = [report.survey for report in _capable_hosts(generation, seen).values() if report.survey is not None]
    return max(profiles, key=_completeness, default=None)


def find_unmeasured_link(hosts: Iterable[Host], generation: Generation, seen: Seen) -> tuple[int, ...]:
    """Return the two hosts that must measure the inter-node link; empty if it is known or there is only one node."""
    capable = _capable_hosts(generation, seen)
    nodes = {host.number: host.node for host in hosts}
    if _completeness(get_cost_profile(generation, seen)) != 1:
        return ()
    first = next(number for number, report in capable.items() if isinstance(report.survey, Survey))
    if not capable[first].listens:
        return ()
    for other, report in capable.items():
        if report.listens and nodes.get(other) != nodes.get(first):
            return first, other
    return ()


def _completeness(profile: Survey | str | None) -> int:
    """Rank a profile by completeness: 0 if missing or failed, 1 with cell costs, 2 with the link as well."""
    if not isinstance(profile, Survey):
        return 0
    return 1 if profile.link is None else 2


def _capable_hosts(generation: Generation, seen: Seen) -> dict[int, HostReport]:
    """Return the reports of the hosts that can measure."""
    reports = {number: get_host_report(seen, number) for number in generation.hosts}
    return {number: report for number, report in reports.items() if report and Feature.STANDBY in report.features}
