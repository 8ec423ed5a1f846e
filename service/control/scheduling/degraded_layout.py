"""Selection of a layout with fewer ranks when capacity is insufficient for a full replica.

`layout.min` is the minimum replica size. Each rank of a degraded replica holds a larger partition.
"""

from service.control.state.job import Job
from workers.common.spec.model import Layout


def shrink_layout(layout: Layout, ranks: int) -> Layout:
    """Shrink a layout to at most `ranks` ranks, reducing optimizer sharding, then weight sharding, then the rest."""
    if ranks >= layout.network:
        return layout.model_copy(update={"optimizer": ranks // layout.network})
    if ranks >= layout.model_parallel:
        return layout.model_copy(update={"weights": ranks // layout.model_parallel, "optimizer": 1})
    layout = layout.even
    tensor = ranks
    if layout.stages > 1:  # the largest tensor-parallel degree that divides `ranks`; pipeline stages do the rest
        tensor = max(count for count in range(1, layout.tensor + 1) if ranks % count == 0)
    return layout.model_copy(update={"tensor": tensor, "stages": ranks // tensor, "weights": 1, "optimizer": 1})


def min_ranks_if_degraded(job: Job) -> int:
    """Return the minimum number of ranks that the job needs in any layout."""
    layout_min = job.spec.layout.min
    return job.min_ranks if layout_min is None or job.desired_ranks is not None else min(job.min_ranks, layout_min)


def is_refusal_over(job: Job) -> bool:
    """Return whether a rejected layout may be retried, because a different one has been requested since."""
    if job.refused_layout is None or job.refused_layout == job.desired_layout:
        return False
    refused = job.refused_layout
    full = job.in_full_layout().spec.layout
    if refused.choice == "auto" and job.may_choose_layout:
        return False  # Muster would choose it again
    return refused.even != full.even and not _is_degraded(refused, full)


def _is_degraded(layout: Layout, full: Layout) -> bool:
    return layout.ranks < full.ranks and layout == shrink_layout(full, layout.ranks)


def degrade_job(job: Job, ranks: int) -> Job | None:
    """Return the job degraded to fit `ranks` ranks, or None if it must wait for more."""
    degraded = find_degraded_layout(job, ranks) if ranks >= min_ranks_if_degraded(job) else None
    return None if degraded is None else job.degrade_to(degraded)


def find_degraded_layout(job: Job, ranks: int) -> Layout | None:
    """Return a degraded layout for at most `ranks` ranks, or None if there is none."""
    full = job.spec.layout
    refused = job.refused_layout
    if full.min is None:
        return None
    min_ranks = full.min
    if refused is not None and _is_degraded(refused, full):
        if full.weights > 1 and refused.model_parallel == full.model_parallel:
            min_ranks = refused.ranks + 1  # it lacked memory, and fewer weight shards need more
        else:
            ranks = min(ranks, refused.ranks - 1)  # the program may still support a smaller size
    if not min_ranks <= ranks < full.ranks:
        return None
    degraded = shrink_layout(full, ranks)
    return degraded if degraded.ranks >= min_ranks else None  # sharding rounds the size down
