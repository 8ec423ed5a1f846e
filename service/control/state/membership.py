"""Generation membership: liveness, connectivity and numeric compatibility of ranks.

An unreachable rank is not necessarily dead. A member that its peers report as lost is excluded only if its own host is
also unresponsive.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import combinations, islice

from service.control.state.job import Generation, Job
from service.control.state.observation import Dead, HostSeen, Reporting, Seen
from workers.common.messages.codes import Code
from workers.common.messages.reason import Json, Reason
from workers.common.release import unmark_release
from workers.common.wire.features import Feature
from workers.common.wire.protocol import THREAD_POOL
from workers.common.wire.reports import Exit, HostReport, RankReport
from workers.numerics.grid import needs_grid
from workers.numerics.numeric_class import LEGACY_TEXT, drop_hardware, select_kernel_choices

TRAINS = ("training", "evaluating", "saving", "stopped", "finished")
RULES = "rules"
"""Numeric class key for the version of Muster's numerics, which is not a property of the rank."""
INSTALLED = frozenset({"mindspore", "numpy"})
"""Numeric class keys for installed package versions."""
UNREPEATABLE_STARTS = {"data": Code.ELASTIC_DATA_DIFFERS, "initial_weights": Code.ELASTIC_WEIGHTS_DIFFER}
"""The message codes for an elastic script, by the part that differs. Each of its ranks runs the script's start."""
MISMATCH_CODES = Code.CLASS_DIFFERS, Code.PROBE_DIFFERS, *UNREPEATABLE_STARTS.values()
"""The message codes of `find_numeric_mismatch`."""
MAX_MEMBERS_SEARCHED = 12
"""Maximum group size for the exact maximum-clique search; larger groups use a greedy approximation."""
MAX_LOSSES_QUOTED = 8
"""Every member reports a lost peer, and events and generations store the message."""


@dataclass(frozen=True, slots=True)
class PeerLosses:
    """Connection failures reported by parked members."""

    cuts: tuple[tuple[int, int], ...]
    """(reporter, peer) host pairs: only the unreachable pairs if `are_cut`, otherwise all reported pairs."""
    silent: tuple[int, ...]
    """Hosts that peers report as lost, and that are not parked themselves."""
    text: Reason
    are_cut: bool = False
    """Whether some peer was unreachable, which is stronger evidence than a closed connection."""


def get_host_report(seen: Seen, number: int) -> HostReport | None:
    """Return a host's last report if its rank process runs."""
    report = seen.report(number)
    return report if report is not None and report.exit is None else None


def get_rank_report(seen: Seen, number: int) -> RankReport | None:
    """Return the rank's last report if its host reports, the process runs, and the rank has not failed."""
    host = get_host_report(seen, number)
    return None if host is None or host.rank.failure is not None else host.rank


def forms_grid(members: Sequence[int], seen: Seen) -> bool:
    """Return whether to use hierarchical all-reduce: the group must be large, and every rank must support it."""
    return needs_grid(len(members)) and seen.all_support(members, Feature.GRID)


def get_exit_reason(rank: RankReport, end: Exit | None) -> Reason | None:
    """Return why a starting rank has failed or exited, or None."""
    if rank.failure is not None:
        return Reason.recognize(rank.failure.summary)
    return None if end is None else Reason.of("process_ended")


def get_failure_reason(observed: HostSeen) -> Reason | None:
    """Return why a starting host or its rank has failed or exited, or None."""
    match observed:
        case Reporting(report):
            return get_exit_reason(report.rank, report.exit)
        case Dead(why):
            return Reason.recognize(why)
        case _:
            return None


def find_trained_ranks(generation: Generation, seen: Seen) -> list[RankReport]:
    """Return the reports of members that have trained in the generation, even if they have since lost their peers.

    Ranks of older releases report only that they are training, not the last generation in which they trained.
    """
    reports = [report for number in generation.hosts if (report := get_last_report(seen, number)) is not None]
    return [report for report in reports if _has_trained_in(report, generation.number)]


def _has_trained_in(report: RankReport, generation: int) -> bool:
    trains_now = report.generation == generation and report.state in TRAINS
    return report.lived == generation or trains_now


def get_last_report(seen: Seen, number: int) -> RankReport | None:
    """Return the rank's last report, even after a clean exit, which no controller may have observed yet."""
    report = seen.report(number)
    if report is not None and report.exit is not None and report.rank.state in ("stopped", "finished"):
        return report.rank
    return get_rank_report(seen, number)


def collect_peer_losses(generation: Generation, members: Iterable[int], seen: Seen) -> PeerLosses | None:
    """Collect the members' reports of lost peers in this generation; return None if there are none."""
    pairs = []
    cuts = []
    texts: dict[int, str] = {}
    parked = set()
    for number in members:
        report = get_rank_report(seen, number)
        if report is None or report.state != "parked" or report.generation != generation.number:
            continue
        parked.add(number)
        if report.lost is not None:
            reported = [(number, generation.hosts[rank]) for rank in report.lost.ranks if rank < len(generation.hosts)]
            pairs += reported
            if report.lost.is_cut:
                cuts += reported
            texts[generation.hosts.index(number)] = report.lost.why
    if not pairs:
        return None
    silent = tuple(sorted({peer for _, peer in pairs} - parked))
    return PeerLosses(tuple(cuts or pairs), silent, quote_losses("of_rank", texts), bool(cuts))


def quote_losses(code: str, texts: Mapping[int, str]) -> Reason:
    """Quote the first few of the ranks' reports of lost peers, each in the message `code`, and count the others."""
    first = islice(texts.items(), MAX_LOSSES_QUOTED)
    quoted = Reason.all([Reason.of(code, rank=rank, why=Reason.recognize(why)) for rank, why in first])
    others = len(texts) - MAX_LOSSES_QUOTED
    return Reason.of("and_more", names=quoted, count=others) if others > 0 else quoted


def largest_connected(members: Sequence[int], cuts: Iterable[tuple[int, int]]) -> tuple[int, ...]:
    """Return the largest fully connected subset of the members, preferring earlier members on ties."""
    broken_links = {frozenset(pair) for pair in cuts}
    if len(members) <= MAX_MEMBERS_SEARCHED:
        for size in range(len(members), 0, -1):
            for subset in combinations(members, size):
                if not any(frozenset(pair) in broken_links for pair in combinations(subset, 2)):
                    return subset
        return ()
    unreachable: dict[int, set[int]] = defaultdict(set)
    for pair in broken_links:
        for member in pair:
            unreachable[member] |= pair - {member}
    kept: set[int] = set()
    # The sort is stable, so earlier members win ties.
    for member in sorted(members, key=lambda member: len(unreachable[member])):
        if kept.isdisjoint(unreachable[member]):
            kept.add(member)
    return tuple(member for member in members if member in kept)


def adopt_numerics_version(job: Job, report: RankReport) -> Job:
    """Adopt this rank's probe and numeric class if an upgrade changed the numerics version of a restarting job.

    A release that corrects a result or its rounding changes the digests. No rank is faulty in that case, and none
    remains that could reproduce the old digests.
    """
    rules = report.numeric_class.get(RULES)
    if not job.probe or rules == job.numeric_class.get(RULES):
        return job
    renewed = {part: value for part, value in report.numeric_class.items() if part in (RULES, "data", LEGACY_TEXT)}
    renewed |= select_kernel_choices(report.numeric_class)
    return replace(job, probe=report.probe, numeric_class=job.numeric_class | renewed)


def find_numeric_mismatch(job: Job, report: RankReport) -> Reason | None:
    """Return how a rank's numeric class or probe differs from the job's, or None if they match."""
    # The class first: a different class explains a different probe.
    pairs = (
        (Code.CLASS_DIFFERS, _required_class(job), _with_defaults(report.numeric_class)),
        (Code.PROBE_DIFFERS, _unmark_probe(_required_probe(job)), _unmark_probe(report.probe)),
    )
    for kind, required, actual in pairs:
        if parts := _differing_keys(required, actual):
            if job.spec.elastic and (parts == ["data"] or "initial_weights" in parts):
                return Reason.of(UNREPEATABLE_STARTS["data" if "data" in parts else "initial_weights"])
            part = parts[0]
            values = {"part": part, "its": repr(actual.get(part)), "wanted": repr(required.get(part))}
            return Reason.of(kind, parts=", ".join(parts), **values)
    return None


def _required_class(job: Job) -> Json:
    """Return the numeric class entries that a rank must match."""
    is_relaxed = job.spec.determinism == "relaxed"
    return drop_hardware(job.numeric_class) if is_relaxed else _with_defaults(job.numeric_class)


def _required_probe(job: Job) -> Json:
    """Return the probe digests that a rank must match. Only the sample order is the same on any hardware."""
    is_relaxed = job.spec.determinism == "relaxed"
    return {name: digest for name, digest in job.probe.items() if not is_relaxed or name.startswith("sample_ids")}


def _unmark_probe(probe: Json) -> Json:
    """Remove the mark that ranks add for a controller that does not compare their releases itself."""
    return {name: unmark_release(digest) for name, digest in probe.items()}


def _with_defaults(numeric_class: Json) -> Json:
    """Complete the class of an older release: its rank may pass the probe, and still differ in a later step."""
    return {THREAD_POOL: "unpinned"} | numeric_class if numeric_class else numeric_class


def format_requirements(job: Job, report: RankReport) -> str:
    """Return the pip requirements that would make a rank match the job, or "" if more than packages differ."""
    parts = _differing_keys(_required_class(job), report.numeric_class)
    if not INSTALLED.issuperset(parts):
        return ""
    return " ".join(f"{part}=={job.numeric_class[part]}" for part in parts)


def _differing_keys(required: Json, actual: Json) -> list[str]:
    """Return the common keys whose values differ. Older releases report fewer keys."""
    common = (required.keys() & actual.keys()) - {RULES}
    return sorted(part for part in common if required[part] != actual[part])
