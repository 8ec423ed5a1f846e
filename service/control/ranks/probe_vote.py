"""The vote on the startup probe, which decides a job's numeric class and probe digests, and rejects the other ranks.

Ranks on one node share its faults, so the value with the most nodes wins, and then the one with the most ranks.

A tie stores no probe, because the job could otherwise never again start on the node that was right.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import msgspec

from service.control.health.failure import Cause, excuse
from service.control.health.node_faults import NodeFault
from service.control.lifecycle.draft import Draft
from service.control.lifecycle.exclusions import exclude_nodes, locate, name_nodes
from service.control.state.job import Job
from service.control.state.membership import (
    UNREPEATABLE_STARTS,
    adopt_numerics_version,
    find_numeric_mismatch,
    format_requirements,
)
from workers.common.messages.reason import Json, Reason, kind_of
from workers.common.wire.reports import RankReport


class Vote(NamedTuple):
    """A rank's probe and numeric class."""

    node: str
    report: RankReport


def vote_on_probe(draft: Draft, reports: Sequence[RankReport]) -> Cause | None:
    """Compare the ready ranks of a launch with the job, or else with the majority. Return why the launch fails."""
    nodes = {host.number: host.node for host in draft.hosts}
    ranks = [Vote(nodes[number], report) for number, report in zip(draft.live.hosts, reports, strict=True)]
    votes = [*ranks, *_list_earlier_votes(draft.job)]
    counts_ranks = len(votes) == len(ranks)  # after a tie, more ranks on the same node are no new evidence
    winner = _elect(votes, counts_ranks=counts_ranks)
    refused = _find_refused(_adopt(draft.job, winner), votes)
    if refused:
        # Each count prefers its first vote in a tie.
        other_winner = _elect(votes[::-1], counts_ranks=counts_ranks)
        if refused.keys() != _find_refused(_adopt(draft.job, other_winner), votes).keys():
            return _break_tie(draft, votes, refused)
    if len(refused) < len(votes):
        _store_winner(draft, winner)
    return _reject_minority(draft, votes, refused, len(ranks)) if refused else None


def _list_earlier_votes(job: Job) -> list[Vote]:
    tied = ((each.nodes[0], each.vote) for each in job.exclusions if each.vote is not None)
    return [Vote(node, RankReport(**vote)) for node, vote in tied]


def _elect(votes: Sequence[Vote], *, counts_ranks: bool) -> RankReport:
    """Return a report with the winning value of each key. Ranks with different partitions report different keys."""
    probe = _count_votes(((node, report.probe) for node, report in votes), counts_ranks=counts_ranks)
    numeric_class = _count_votes(((node, report.numeric_class) for node, report in votes), counts_ranks=counts_ranks)
    return msgspec.structs.replace(votes[0].report, probe=probe, numeric_class=numeric_class)


def _count_votes(reported: Iterable[tuple[str, Mapping[str, str]]], *, counts_ranks: bool) -> Json:
    voters: defaultdict[str, defaultdict[str, list[str]]] = defaultdict(lambda: defaultdict(list))
    for node, values in reported:
        for key, value in values.items():
            voters[key][value].append(node)

    def weigh(candidate: tuple[str, list[str]]) -> tuple[int, int]:
        _, nodes = candidate
        return len(set(nodes)), len(nodes) if counts_ranks else 0

    return {key: max(candidates.items(), key=weigh)[0] for key, candidates in voters.items()}


def _complete(job: Job, winner: RankReport) -> Job:
    return replace(job, probe=job.probe or winner.probe, numeric_class=job.numeric_class or winner.numeric_class)


def _adopt(job: Job, winner: RankReport) -> Job:
    return adopt_numerics_version(_complete(job, winner), winner)


def _store_winner(draft: Draft, winner: RankReport) -> None:
    """Make the winner's values the job's, as far as it has none, and end the exclusions that awaited a majority."""
    mismatch_before = find_numeric_mismatch(_complete(draft.job, winner), winner)
    decided = tuple(each for each in draft.job.exclusions if each.vote is None)
    tied = {(each.kind, each.nodes) for each in draft.job.exclusions if each.vote is not None}
    suspicions = tuple(each for each in draft.job.suspicions if (each.kind, each.nodes) not in tied)
    draft.job = replace(_adopt(draft.job, winner), exclusions=decided, suspicions=suspicions)
    if mismatch_before is not None and find_numeric_mismatch(draft.job, winner) is None:
        draft.emit("UPGRADED", Reason.of("by_new_rules", why=mismatch_before))


def _find_refused(job: Job, votes: Sequence[Vote]) -> dict[int, Reason]:
    """Return how each vote differs from the job, by its index."""
    mismatches = (find_numeric_mismatch(job, vote.report) for vote in votes)
    return {index: why for index, why in enumerate(mismatches) if why is not None}


def _break_tie(draft: Draft, votes: Sequence[Vote], refused: Mapping[int, Reason]) -> Cause:
    """Fail a launch without a majority. Two nodes that disagree are excluded, so that a third one decides."""
    rank, why = next(iter(refused.items()))
    nodes = list(dict.fromkeys(vote.node for vote in votes))
    if len(nodes) == 1:
        return Cause(
            "STARTUP", locate(draft, nodes, Reason.of("rank_refused", rank=rank, why=why)), -1, is_final=_recurs(why)
        )
    text = Reason.of("probe_tied", nodes=name_nodes(draft.seen, nodes), why=why)
    before = draft.job.exclusions
    for node in reversed(nodes) if len(nodes) == 2 else ():
        own = _elect([vote for vote in votes if vote.node == node], counts_ranks=True)
        values = {"probe": own.probe, "numeric_class": own.numeric_class}
        exclude_nodes(draft, NodeFault("probe", (node,), text, vote=values))
    cause = Cause("STARTUP", text, -1, is_final=_recurs(why))
    return cause if draft.job.exclusions == before else excuse(cause)


def _reject_minority(draft: Draft, votes: Sequence[Vote], refused: Mapping[int, Reason], ranks: int) -> Cause | None:
    """Exclude the nodes of the refused votes. Return why the launch fails, unless all are from earlier launches."""
    rank, why = next(iter(refused.items()))
    nodes = {votes[index].node for index in refused}
    has_sound_node = any(vote.node not in nodes for vote in votes)
    is_excluded = exclude_nodes(draft, NodeFault("probe", tuple(nodes), why, is_binding=has_sound_node))
    if rank >= ranks:
        return None
    job = draft.job
    if len(refused) < len(votes) or is_excluded:
        text = Reason.of("rank_refused", rank=rank, why=why)
    elif wanted := format_requirements(job, votes[0].report):
        text = Reason.of("all_refused_packages", job=job.id, why=why, packages=wanted)
    else:
        text = Reason.of("all_refused", job=job.id, why=why)
    cause = Cause("STARTUP", locate(draft, nodes, text), -1, is_final=_recurs(why))
    return excuse(cause) if is_excluded else cause


def _recurs(why: Reason) -> bool:
    """Return whether another launch on the same nodes would be rejected too."""
    return kind_of(why) in UNREPEATABLE_STARTS.values()
