"""How does a job get what its spec does not allow, and which fields has a spec?

Pure: specs in, a sentence with a remedy out. It must not judge values.
"""

from collections.abc import Iterator
from typing import Any, get_args

from pydantic import ValidationError

from service.control.spec.model import JobFields, JobSpec, no_replicas
from service.control.spec.sections import Layout, Part


def _parts(of: type[Part]) -> Iterator[tuple[str, type[Part]]]:
    """Yield the fields that have fields of their own."""
    for name, field in of.model_fields.items():
        for kind in _kinds(field.annotation):
            if isinstance(kind, type) and issubclass(kind, Part):
                yield name, kind


def _kinds(annotation: Any) -> Iterator[Any]:
    yield annotation
    for inner in get_args(annotation):
        yield from _kinds(inner)


FIELDS = dict.fromkeys(JobSpec.model_fields, ()) | {name: tuple(part.model_fields) for name, part in _parts(JobSpec)}
"""The fields of a job, each with the names of those within it."""


def check_npu_script(spec: JobFields, ranks: int) -> str | None:
    """Return why a script cannot run on this many NPU ranks, or None.

    JobSpec does not check this, so that stored specs still load.
    """
    if spec.script and spec.resources.npu and ranks > 1:
        return (
            "a script on NPUs is limited to one rank, because Muster cannot initialize HCCL for it; "
            "use 1, or launch it with msrun"
        )
    return None


def beyond(job: str, spec: JobSpec, ranks: int) -> str | None:
    """Say which field keeps a job from so many ranks, and how to go on with them; None when it may have them."""
    if problem := check_npu_script(spec, ranks):
        return problem
    if spec.least_ranks <= ranks <= spec.most_ranks:
        return no_replicas(ranks, spec.layout.ranks)
    name, bound, side = (
        ("min", spec.least_ranks, "below") if ranks < spec.least_ranks else ("max", spec.most_ranks, "above")
    )
    if ranks > spec.busy_ranks and not spec.script:
        text = f"a rank without a shard has no work, and the job has {spec.shard_count} shards for its whole life"
        return f"{text}; begin anew: `muster clone {job} --set ranks.max={ranks} --set shards={ranks}`"
    text = f"{side} ranks.{name}, which is {bound} for the job's whole life"
    if spec.script:
        return f"{text}; begin anew: `muster clone {job} --set ranks.{name}={ranks}`"
    return f"{text}; go on in a new job: `muster clone {job} --set ranks.{name}={ranks} --go-on`"


def no_room(job: str, spec: JobSpec, layout: Layout, pinned: int | None) -> str | None:
    """Say what keeps a job from a layout, and how to go on in it; None when it may have it."""
    if spec.script:
        return "layouts are for programs: a script spreads its network by itself"
    try:
        JobSpec.model_validate(spec.model_dump() | {"layout": layout.model_dump(), "shards": spec.shard_count})
    except ValidationError as error:
        said = error.errors()[0]["msg"].removeprefix("Value error, ")
        wish = " ".join(f"--set layout.{name}={value}" for name, value in layout.model_dump(exclude_none=True).items())
        return f"only a new job can have it, `muster clone {job} --go-on {wish} --set ranks.…=…`: {said}"
    if pinned is not None and (text := no_replicas(pinned, layout.ranks)) is not None:
        return f"{pinned} ranks are asked for, and {text}: `muster scale {job} …` first"
    return None
