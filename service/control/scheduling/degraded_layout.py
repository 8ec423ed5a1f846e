"""In which layout does a job train where there is too little room for a whole replica?

Pure. `layout.min` says with how few ranks a replica makes do: each of them then holds more. This module must not decide
when a job changes its layout.
"""

from service.control.spec.sections import Layout
from service.control.state.job import Job


def cut_for(layout: Layout, ranks: int) -> Layout:
    """Return how a replica is cut that has only so many ranks.

    The optimizer's states are spread over fewer copies of the network first; then the network is.
    """
    if ranks >= layout.network:
        return layout.model_copy(update={"optimizer": ranks // layout.network})
    layout = layout.even
    tensor = ranks
    if layout.stages > 1:  # as many as the ranks can share evenly; the rest of the cut is between cells
        tensor = max(count for count in range(1, layout.tensor + 1) if ranks % count == 0)
    return layout.model_copy(update={"tensor": tensor, "stages": ranks // tensor, "optimizer": 1})


def fewest(job: Job) -> int:
    """Return how many ranks the job must have to train, in whatever layout."""
    least = job.spec.layout.min
    return job.least if least is None or job.desired_ranks is not None else min(job.least, least)


def is_refusal_over(job: Job) -> bool:
    """Say whether the layout that the program refused may be tried again, since another one was asked for."""
    if job.refused_layout in (None, job.desired_layout):
        return False
    refused, whole = Layout.model_validate(job.refused_layout), job.in_whole_layout().spec.layout
    if refused.choice == "auto" and job.may_choose_layout:
        return False  # Muster would choose it again
    return refused.even != whole.even and not _is_cut(refused, whole)


def _is_cut(layout: Layout, whole: Layout) -> bool:
    return layout.ranks < whole.ranks and layout == cut_for(whole, layout.ranks)


def smaller(job: Job, ranks: int) -> Job | None:
    """Return a job that has too few ranks for a whole replica, cut for them; None if it must wait for more."""
    cut = cut_within(job, ranks) if ranks >= fewest(job) else None
    return None if cut is None else job.cut_to(cut)


def cut_within(job: Job, ranks: int) -> Layout | None:
    """Return how a replica is cut that has only so many ranks; None if it needs more."""
    whole = job.spec.layout
    if job.refused_layout is not None:
        refused = Layout.model_validate(job.refused_layout)
        if _is_cut(refused, whole):  # the program cannot be cut for so many; fewer may do
            ranks = min(ranks, refused.ranks - 1)
    return cut_for(whole, ranks) if whole.min is not None and whole.min <= ranks < whole.ranks else None
