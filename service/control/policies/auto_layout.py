"""In which layout would a job's ranks train fastest, where that is left to Muster (`layout: auto`)?

Pure: what the program's cells take, and how fast steps were in the layouts that the job has had, in; the job in another
layout out. It must not change the layout: layout_change.py does.
"""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import lru_cache

from service.control.lifecycle.draft import Draft
from service.control.policies.measuring import survey_of, unknown_way
from service.control.policies.repartition import is_steady
from service.control.policies.scaling import MIN_STEPS_MEASURED, is_ripe, pays
from service.control.ranks.standby import preparing
from service.control.spec.sections import Layout
from service.control.state.job import Job
from service.planning.layouts import Choice, choices
from workers.messages.reason import Reason, in_ranks
from workers.wire.costs import Survey

SAFE = 0.9
"""So much of a node's memory may be planned: the rest is for what else runs there."""
MEASURED, UNMEASURED, WEIGHED = "measure_begun", "measure_failed", "weighed"
"""What a generation's row notes after how many seconds, so that it is told once."""


@dataclass(frozen=True, slots=True)
class Option:
    """One layout for the ranks that a job has."""

    layout: Layout
    seconds: float
    """Of a step: as it was when the job had this layout, else as expected."""
    memory: int
    """The bytes of the rank that takes most."""
    holders: int
    """So many ranks hold each part of the state: if the only one is lost, steps are redone."""


def chosen(draft: Draft, room: int) -> Job | None:
    """Return the job in the layout in which its ranks are faster, and say so; None if it keeps its own.

    `room`: how many more ranks could start now.
    """
    job, layout = draft.job, draft.job.spec.layout
    if not job.may_choose_layout or job.refused_layout is not None or not is_steady(draft):
        return None
    for host in preparing(draft):  # what is under way is not weighed again
        if host.is_ahead or host.number in draft.live.whole:
            return job.in_layout(Layout.model_validate(host.next_layout))
    ranks = min(job.in_whole_layout().wanted, len(draft.live.hosts) + room)
    survey, step = _survey(draft), _step(draft)
    # Where more or fewer whole replicas are wanted, these join or leave first.
    if survey is None or step is None or max(layout.ranks, ranks - ranks % layout.ranks) != len(draft.live.whole):
        return None
    options, most = [*_options(draft, survey, ranks, step)], _memory(draft, survey)
    options.sort(key=lambda each: (each.holders == 1, each.seconds))
    best = next((each for each in options if each.memory <= most), None)
    if best is None or best.layout.even == layout.even or not _is_worth_it(draft, ranks, step, best):
        if ranks > 1 and _is_first(draft, WEIGHED):
            _tell_of_staying(draft, ranks, step, best)
            _tell_of_larger(draft, options[0], most)
        return None
    told = {"now": layout.in_words, "then": best.layout.in_words, "ranks": in_ranks(ranks)}
    why = Reason.of("suits_ranks", **told)
    if ranks >= layout.ranks:
        why = Reason.of("chose_layout", faster=f"{1 - best.seconds / step:.0%}", **told)
    draft.say("LAYOUT", why)
    _tell_of_larger(draft, options[0], most)
    return job.in_layout(best.layout)


def _is_worth_it(draft: Draft, ranks: int, step: float, best: Option) -> bool:
    """Say whether steps become faster by enough, or the job is to have fewer ranks than its layout takes."""
    is_faster = 1 - best.seconds / step >= draft.job.spec.scaling.least_gain
    return ranks < draft.job.spec.layout.ranks or (is_faster and pays(draft, step - best.seconds))


def _step(draft: Draft) -> float | None:
    """Return what a step takes now, in seconds; None until this generation has told.

    Later ones are weighed after a while, as other changes are: steps vary, and what was chosen is to last.
    """
    began, steps = draft.live.live_at, draft.reached - (draft.live.from_step or 0)
    if began is None or steps < MIN_STEPS_MEASURED:
        return None
    if any(item.steps for item in draft.snapshot.lived) and not is_ripe(draft, began):
        return None
    return (draft.now - began).total_seconds() / steps


def _survey(draft: Draft) -> Survey | None:
    """Return what hosts have measured, once they know all that they can; say that they begin, or why they cannot."""
    found = survey_of(draft.live, draft.seen)
    if found is None:
        _say_once(draft, MEASURED, Reason.of("measures_cells", ranks=in_ranks(len(draft.live.hosts))))
    elif isinstance(found, str):
        now = draft.job.spec.layout.in_words
        _say_once(draft, UNMEASURED, Reason.of("not_measured", now=now, why=Reason.heard(found)))
    elif not unknown_way(draft.hosts, draft.live, draft.seen):
        return found
    return None


def _say_once(draft: Draft, what: str, why: Reason) -> None:
    """Say something once in a job's life."""
    if not any(what in item.parts for item in draft.snapshot.lived) and _is_first(draft, what):
        draft.say("LAYOUT", why)


def _is_first(draft: Draft, what: str) -> bool:
    """Say whether something happens for the first time in this generation, and note after how many seconds it did."""
    if what in draft.live.seconds:
        return False
    after = (draft.now - (draft.live.live_at or draft.now)).total_seconds()
    draft.generation = replace(draft.live, seconds=draft.live.seconds | {what: after})
    return True


def _options(draft: Draft, survey: Survey, ranks: int, step: float) -> Iterator[Option]:
    """Yield each layout that so many ranks can have. What is expected is set right by what the present one takes."""
    job, layout, now = draft.job, draft.job.spec.layout, len(draft.live.hosts)
    known = {Layout.model_validate(item.layout).even.told: item.seconds / item.steps for item in draft.snapshot.lived
             if item.layout and item.ranks == ranks and item.steps >= MIN_STEPS_MEASURED}  # fmt: skip
    if ranks == now:
        known[layout.even.told] = step
    repeating = 1 + job.spec.redundancy  # half of the ranks compute then, and the others repeat their updates
    nodes = len({host.node for host in draft.hosts if host.number in draft.live.hosts})
    guessed = {_layout(job, each).told: each.seconds for each in _choices(survey, max(1, now // repeating), nodes)}
    off = step / guessed.get(layout.even.told, step)
    for choice in _choices(survey, max(1, ranks // repeating), nodes):
        option = _layout(job, choice)
        seconds = known.get(option.told, choice.seconds * off)
        yield Option(option, seconds, choice.memory, ranks // option.ranks)


@lru_cache(maxsize=256)
def _choices(survey: Survey, ranks: int, nodes: int) -> tuple[Choice, ...]:
    return tuple(choices(survey, ranks, nodes=nodes))


def _layout(job: Job, choice: Choice) -> Layout:
    """Return a choice as the job's layout. A replica makes do with as few ranks as the job may have."""
    ranks, least = choice.tensor * choice.stages * choice.optimizer, job.spec.ranks.min
    changes = {"choice": "auto", "tensor": choice.tensor, "stages": choice.stages, "schedule": choice.schedule,
               "optimizer": choice.optimizer, "speeds": None, "min": least if least < ranks else None}  # fmt: skip
    return job.spec.layout.model_copy(update=changes)


def _memory(draft: Draft, survey: Survey) -> float:
    """Return the bytes that each rank may take, by its spec, or else where most ranks share a machine."""
    if draft.job.spec.resources.memory:
        return float(draft.job.spec.resources.memory)
    nodes = Counter(host.node for host in draft.hosts if host.number in draft.live.hosts)
    return SAFE * survey.memory / max(nodes.values())


def _tell_of_staying(draft: Draft, ranks: int, step: float, best: Option | None) -> None:
    """Say why the ranks keep their layout."""
    told = {"now": draft.job.spec.layout.in_words, "ranks": in_ranks(ranks)}
    if best is None or best.layout.even == draft.job.spec.layout.even or best.seconds >= step:
        draft.say("LAYOUT", Reason.of("no_better_layout", **told))
    else:
        faster = f"{1 - best.seconds / step:.0%}"
        draft.say("LAYOUT", Reason.of("keeps_layout", faster=faster, then=best.layout.in_words, **told))


def _tell_of_larger(draft: Draft, wanted: Option, most: float) -> None:
    """Say which layout ranks would have if they had more memory."""
    if wanted.memory > most:
        told = {"layout": wanted.layout.in_words, "needs": _gigabytes(wanted.memory), "there": _gigabytes(most)}
        draft.say("LAYOUT", Reason.of("layout_too_large", **told))


def _gigabytes(size: float) -> str:
    return f"{size / 1e9:.3g} GB"
