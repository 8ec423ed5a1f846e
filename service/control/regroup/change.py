"""Why does a job go over into its next generation, in words?

Pure. It must not decide who is in it.
"""

from service.control.lifecycle.draft import Draft
from workers.messages.reason import Reason, in_ranks


def why_changed(draft: Draft, members: tuple[int, ...], leaving: tuple[int, ...]) -> Reason:
    """Describe a membership change: the lost, joining and leaving ranks."""
    lost = [number for number in draft.live.hosts if number not in (*members, *leaving)]
    joined = [number for number in members if number not in draft.live.hosts]
    parts = []
    if lost:
        ranks = ", ".join(str(draft.live.hosts.index(number)) for number in lost)
        parts.append(Reason.of("without", ranks=ranks, why=draft.live.outcome or "lost"))
    if joined:
        parts.append(Reason.of("more", ranks=in_ranks(len(joined))))
    asked = draft.asked()
    for number in leaving:
        if number in asked and number in draft.live.hosts:
            leaves = next(host.leaves for host in draft.hosts if host.number == number)
            parts.append(Reason.of("leaves", rank=draft.live.hosts.index(number), why=leaves))
    less = sum(number not in asked for number in leaving)
    if less:
        parts.append(Reason.of("less", ranks=in_ranks(less)))
    return Reason.all(parts or [Reason.of("lost_each_other")])
