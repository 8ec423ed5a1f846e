"""Which hosts of a job measure what, so that Muster can choose its layout?

Pure. One host measures what the network's cells take, while its rank trains. If the ranks are on several nodes, it then
measures the way to one of the others, with a host there. It must not choose.
"""

from collections.abc import Iterable

from service.control.state.job import Generation, Host, Snapshot
from service.control.state.membership import running
from service.control.state.observation import Seen
from workers.wire.costs import Survey
from workers.wire.protocol import Measure, Member, Plan
from workers.wire.reports import HostReport


def measures(snapshot: Snapshot, generation: Generation, seen: Seen, term: int) -> dict[int, Measure]:
    """Return what hosts are told to measure, as long as they have not."""
    if not snapshot.job.may_choose_layout:
        return {}
    able = _able(generation, seen)
    if able and survey_of(generation, seen) is None:
        return {next(iter(able)): Measure(snapshot.last, term)}
    ends = unknown_way(snapshot.hosts, generation, seen)
    members = tuple(Member(rank, number, able[number].listens, 0, 0) for rank, number in enumerate(ends))
    pair = Plan(snapshot.job.id, generation.number, term, members, generation.secret, None)
    return {number: Measure(snapshot.last, term, pair) for number in ends}


def survey_of(generation: Generation, seen: Seen) -> Survey | str | None:
    """Return what the program's cells take, or why that cannot be measured; None while nobody knows."""
    found = [report.survey for report in _able(generation, seen).values() if report.survey is not None]
    return max(found, key=_worth, default=None)


def unknown_way(hosts: Iterable[Host], generation: Generation, seen: Seen) -> tuple[int, ...]:
    """Return the two hosts that have to measure the way between their nodes; none if it is known, or there is none."""
    able, nodes = _able(generation, seen), {host.number: host.node for host in hosts}
    if _worth(survey_of(generation, seen)) != 1:
        return ()
    first = next(number for number, report in able.items() if isinstance(report.survey, Survey))
    other = next((number for number, report in able.items()
                  if report.listens and nodes.get(number) != nodes.get(first)), None)  # fmt: skip
    return () if other is None or not able[first].listens else (first, other)


def _worth(found: Survey | str | None) -> int:
    """Order what hosts know: most is known with the way between nodes."""
    return 0 if not isinstance(found, Survey) else 1 if found.link is None else 2


def _able(generation: Generation, seen: Seen) -> dict[int, HostReport]:
    """Return the reports of the hosts that can measure."""
    return {number: report for number in generation.hosts
            if (report := running(seen, number)) is not None and report.can_prepare}  # fmt: skip
