"""Automatic parallelism (`layout: auto`): selection of the fastest layout for a job's ranks.

Combines the program's cost profile with step times measured in earlier layouts. regroup/layout_change.py applies the
selection.

All ranks are assumed equally fast, because placement is unknown before a change. Sharding the only copy of the weights
costs steps at a failure, so that layout is selected only if no layout with two replicas fits.
"""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import lru_cache

from service.control.lifecycle.draft import Draft
from service.control.policies.gate import MIN_STEPS_MEASURED, Proposal, can_reshard, has_stabilized, is_accepted
from service.control.policies.measuring import find_unmeasured_link, get_cost_profile
from service.control.ranks.standby import hosts_with_standby
from service.control.state.job import Job
from service.planning.layouts import Choice, choices
from workers.common.messages.reason import Reason, in_ranks
from workers.common.spec.model import Layout
from workers.common.wire.costs import Survey
from workers.common.wire.features import Feature

USABLE_MEMORY_SHARE = 0.9
"""Fraction of a node's memory available to ranks. The rest is reserved for other processes."""
# Keys in `Generation.seconds` that record when an event was emitted, so that it is emitted only once.
MEASURED = "measure_begun"
UNMEASURED = "measure_failed"
WEIGHED = "weighed"


@dataclass(frozen=True, slots=True)
class LayoutOption:
    """A candidate layout for the job's ranks."""

    layout: Layout
    seconds: float
    """Step time: measured if the job has used this layout, otherwise predicted."""
    memory: int
    """Peak memory of the largest rank, in bytes."""
    holders: int
    """Number of ranks that hold each partition of the state. Losing a sole holder repeats steps."""


def propose_layout(draft: Draft, free_ranks: int) -> Job | None:
    """Return the job in a faster layout and emit an event, or return None to keep the current layout.

    `free_ranks` is the number of additional ranks that could start now.
    """
    job = draft.job
    layout = job.spec.layout
    if not job.may_choose_layout or job.refused_layout is not None or not can_reshard(draft):
        return None
    for host in hosts_with_standby(draft):  # do not reevaluate a change in progress
        prepares_full_replica = host.is_ahead or host.number in draft.live.full_replica_hosts
        if host.next_layout is not None and prepares_full_replica:
            return job.in_layout(host.next_layout)
    ranks = min(job.in_full_layout().unrounded_target, len(draft.live.hosts) + free_ranks)
    survey = _await_cost_profile(draft)
    step = _measure_step(draft)
    if survey is None or step is None:
        return None
    in_full_replicas = max(layout.ranks, ranks - ranks % layout.ranks)
    if in_full_replicas != len(draft.live.full_replica_hosts):
        return None  # let full replicas join or leave first
    options = list(_options(draft, survey, ranks, step))
    memory_budget = _memory_budget(draft, survey)
    options.sort(key=lambda option: (option.holders == 1, option.seconds))  # fault tolerance outranks speed
    best = next((option for option in options if option.memory <= memory_budget), None)
    if best is None or best.layout.even == layout.even or not _should_switch(draft, ranks, step, best):
        if ranks > 1 and _is_first(draft, WEIGHED):
            _report_kept_layout(draft, ranks, step, best)
            _report_memory_limit(draft, options[0], memory_budget)
        return None
    arguments = {"now": layout.cli_syntax, "then": best.layout.cli_syntax, "ranks": in_ranks(ranks)}
    why = Reason.of("suits_ranks", **arguments)
    if ranks >= layout.ranks:
        why = Reason.of("chose_layout", faster=f"{1 - best.seconds / step:.0%}", **arguments)
    draft.emit("LAYOUT", why)
    _report_memory_limit(draft, options[0], memory_budget)
    return job.in_layout(best.layout)


def _should_switch(draft: Draft, ranks: int, step: float, best: LayoutOption) -> bool:
    """Return whether the speedup justifies the change, or the current layout needs more than `ranks` ranks."""
    return ranks < draft.job.spec.layout.ranks or is_accepted(draft, Proposal(step, best.seconds))


def _measure_step(draft: Draft) -> float | None:
    """Return the current step time in seconds, or None if it is not known yet.

    Generations after the first wait for the stabilization window, so that noise does not cause flapping.
    """
    began = draft.live.live_at
    steps = draft.generation_steps
    if began is None or steps < MIN_STEPS_MEASURED:
        return None
    if any(item.steps for item in draft.snapshot.generation_speeds) and not has_stabilized(draft, began):
        return None
    return (draft.now - began).total_seconds() / steps


def _await_cost_profile(draft: Draft) -> Survey | None:
    """Return the cost profile once it is complete. Emit an event when profiling starts or fails."""
    profile = get_cost_profile(draft.live, draft.seen)
    if profile is None:
        _emit_once(draft, MEASURED, Reason.of("measures_cells", ranks=in_ranks(len(draft.live.hosts))))
    elif isinstance(profile, str):
        now = draft.job.spec.layout.cli_syntax
        _emit_once(draft, UNMEASURED, Reason.of("not_measured", now=now, why=Reason.recognize(profile)))
    elif not find_unmeasured_link(draft.hosts, draft.live, draft.seen):
        return profile
    return None


def _emit_once(draft: Draft, what: str, why: Reason) -> None:
    """Emit an event at most once per job."""
    if not any(what in item.parts for item in draft.snapshot.generation_speeds) and _is_first(draft, what):
        draft.emit("LAYOUT", why)


def _is_first(draft: Draft, what: str) -> bool:
    """Return whether this is the first occurrence of `what` in the generation, and record its time."""
    if what in draft.live.seconds:
        return False
    after = (draft.now - (draft.live.live_at or draft.now)).total_seconds()
    draft.generation = replace(draft.live, seconds=draft.live.seconds | {what: after})
    return True


def _options(draft: Draft, survey: Survey, ranks: int, step: float) -> Iterator[LayoutOption]:
    """Yield the candidate layouts for `ranks` ranks, with predictions calibrated against the current step time."""
    job = draft.job
    layout = job.spec.layout
    have = len(draft.live.hosts)
    known = {
        item.layout.even.wire: item.seconds / item.steps
        for item in draft.snapshot.generation_speeds
        if item.layout and item.ranks == ranks and item.steps >= MIN_STEPS_MEASURED
    }
    if ranks == have:
        known[layout.even.wire] = step
    copies = 1 + job.spec.redundancy  # with redundancy, half of the ranks are hot standbys
    nodes = len({host.node for host in draft.select_hosts(draft.live.hosts)})
    predicted = {_layout(job, each).wire: each.seconds for each in _choices(survey, max(1, have // copies), nodes)}
    calibration = step / predicted.get(layout.even.wire, step)
    can_shard_weights = draft.seen.all_support(draft.live.hosts, Feature.WEIGHT_SHARDING)
    for choice in _choices(survey, max(1, ranks // copies), nodes):
        if choice.weights > 1 and not can_shard_weights:
            continue
        option = _layout(job, choice)
        seconds = known.get(option.wire, choice.seconds * calibration)
        yield LayoutOption(option, seconds, choice.memory, ranks // option.ranks)


@lru_cache(maxsize=256)
def _choices(survey: Survey, ranks: int, nodes: int) -> tuple[Choice, ...]:
    return tuple(choices(survey, ranks, nodes=nodes))


def _layout(job: Job, choice: Choice) -> Layout:
    """Convert a planner choice to a layout whose replicas may degrade to the job's minimum rank count."""
    ranks = choice.tensor * choice.weights * choice.stages * choice.optimizer
    min_ranks = job.spec.ranks.min
    changes = {
        "choice": "auto",
        "tensor": choice.tensor,
        "stages": choice.stages,
        "schedule": choice.schedule,
        "optimizer": choice.optimizer,
        "weights": choice.weights,
        "speeds": None,
        "min": min_ranks if min_ranks < ranks else None,
    }
    return job.spec.layout.model_copy(update=changes)


def _memory_budget(draft: Draft, survey: Survey) -> float:
    """Return the memory budget per rank in bytes, from the spec or else from the node with the most ranks."""
    if survey.device_memory:
        return USABLE_MEMORY_SHARE * survey.device_memory
    if draft.job.spec.resources.memory:
        return float(draft.job.spec.resources.memory)
    nodes = Counter(host.node for host in draft.select_hosts(draft.live.hosts))
    return USABLE_MEMORY_SHARE * survey.memory / max(nodes.values())


def _report_kept_layout(draft: Draft, ranks: int, step: float, best: LayoutOption | None) -> None:
    """Emit an event that explains why the layout is kept."""
    arguments = {"now": draft.job.spec.layout.cli_syntax, "ranks": in_ranks(ranks)}
    if best is None or best.layout.even == draft.job.spec.layout.even or best.seconds >= step:
        draft.emit("LAYOUT", Reason.of("no_better_layout", **arguments))
    else:
        faster = f"{1 - best.seconds / step:.0%}"
        draft.emit("LAYOUT", Reason.of("keeps_layout", faster=faster, then=best.layout.cli_syntax, **arguments))


def _report_memory_limit(draft: Draft, wanted: LayoutOption, memory_budget: float) -> None:
    """Emit an event if the preferred layout exceeds the memory budget."""
    if wanted.memory > memory_budget:
        arguments = {
            "layout": wanted.layout.cli_syntax,
            "needs": _gigabytes(wanted.memory),
            "there": _gigabytes(memory_budget),
        }
        draft.emit("LAYOUT", Reason.of("layout_too_large", **arguments))


def _gigabytes(size: float) -> str:
    return f"{size / 1e9:.3g} GB"
