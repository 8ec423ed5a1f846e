"""Who is in the next generation?

Pure. It must not plan it.
"""

from collections.abc import Sequence

from service.control.lifecycle.draft import Draft
from service.control.ranks.degraded_replica import seats_by_now
from service.control.state.replicas import Bounds, chosen_replicas


def chosen(draft: Draft, staying: Sequence[int], ready: Sequence[int], least: int) -> tuple[int, ...]:
    """Select the next generation's members, in the order of `staying`, then `ready`.

    Evicted hosts are kept only as far as the minimum `least` requires. At least one member must be live, because
    joining ranks and members of an abandoned plan hold no state.
    """
    asked, job, holders = draft.asked(), draft.job, draft.live.hosts
    layout = job.spec.layout
    if layout.ranks > 1:
        seats = seats_by_now(draft)
        stays, leaves = ([n for n in (*staying, *ready) if (n in asked) is is_asked] for is_asked in (False, True))
        bounds = Bounds(layout.ranks, least, min(job.target, job.spec.busy_ranks))
        return chosen_replicas(stays, leaves, holders, seats, bounds)
    free = [number for number in (*staying, *ready) if number not in asked]
    is_held = any(number in holders and number not in asked for number in staying)
    needed = max(least - len(free), 0 if is_held else 1)
    kept = sorted((number for number in staying if number in asked), key=lambda number: number not in holders)[:needed]
    most = min(job.target, job.spec.busy_ranks - len(kept))
    among = {*free[:most], *kept}
    return tuple(number for number in (*staying, *ready) if number in among)
