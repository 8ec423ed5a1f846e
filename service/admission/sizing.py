"""Checks of scale and layout requests against a job's spec, with a suggested command for each error."""

from collections.abc import Iterator

from pydantic import ValidationError

from workers.common.messages.reason import Reason
from workers.common.spec.model import JobFields, JobSpec, Layout, check_replica_multiple


def check_script_devices(spec: JobFields, ranks: int) -> str | None:
    """Return why a script cannot run on this many ranks with its device share, or None.

    JobSpec does not check this, so that stored specs still load.
    """
    for field, share, library in (("npu", spec.resources.npu, "HCCL"), ("gpu", spec.resources.gpu, "NCCL")):
        if spec.script and ranks > 1 and 0 < share < 1:
            return (
                f"resources.{field} is {share:g}, but {library} needs a whole device for each rank of a script; "
                f"set resources.{field}=1, or use one rank"
            )
    return None


def find_device_conflicts(spec: JobFields, layout: Layout) -> Iterator[tuple[str, int | str, str]]:
    """Yield (field, value, problem) for each part of a layout that graph mode cannot run on the job's accelerator."""
    kind = spec.resources.device.upper()
    if kind == "CPU" or spec.execution != "graph":
        return
    if layout.tensor > 1:
        yield "layout.tensor", layout.tensor, Reason.of("device_graph_tensor", kind=kind)
    if layout.choice == "auto":
        yield "layout", layout.choice, Reason.of("device_graph_auto", kind=kind)


def check_scale_request(job: str, spec: JobSpec, ranks: int) -> str | None:
    """Return why the job cannot scale to `ranks` and what to do instead, or None if it can."""
    if problem := check_script_devices(spec, ranks):
        return problem
    if spec.least_ranks <= ranks <= spec.most_ranks:
        return check_replica_multiple(ranks, spec.layout.ranks)
    name, bound, side = (
        ("min", spec.least_ranks, "below") if ranks < spec.least_ranks else ("max", spec.most_ranks, "above")
    )
    if ranks > spec.busy_ranks and not spec.script:
        text = f"each rank needs at least one micro-batch, and shards is fixed at {spec.shard_count}"
        return f"{text}; start a new job: `muster clone {job} --set ranks.max={ranks} --set shards={ranks}`"
    text = f"{side} ranks.{name}, which is fixed at {bound}"
    if spec.script:
        return f"{text}; start a new job: `muster clone {job} --set ranks.{name}={ranks}`"
    return f"{text}; resume in a new job: `muster clone {job} --set ranks.{name}={ranks} --resume`"


def check_layout_request(job: str, spec: JobSpec, layout: Layout, pinned: int | None) -> str | None:
    """Return why the job cannot switch to `layout` and what to do instead, or None if it can."""
    if spec.script:
        return "layouts apply only to programs; a script configures its own parallelism"
    if (conflict := next(find_device_conflicts(spec, layout), None)) is not None:
        return conflict[2]
    try:
        JobSpec.model_validate(spec.model_dump() | {"layout": layout.model_dump(), "shards": spec.shard_count})
    except ValidationError as error:
        message = error.errors()[0]["msg"].removeprefix("Value error, ")
        overrides = " ".join(
            f"--set layout.{name}={value}" for name, value in layout.model_dump(exclude_none=True).items()
        )
        return f"this layout requires a new job, `muster clone {job} --resume {overrides} --set ranks.…=…`: {message}"
    if pinned is not None and (text := check_replica_multiple(pinned, layout.ranks)) is not None:
        return f"the rank count is pinned to {pinned}, but {text}: run `muster scale {job} …` first"
    return None
