"""The choice of a recipe job's CPU kernels, or on NPUs of stacked experts, as pure functions of the spec and the nodes.

The recipe's defaults are those of release 0.5.0, so that stored specs keep their results. Submission stores the choice.
"""

from collections.abc import Collection

from api.finetune.devices import Choice
from api.finetune.request import read_fields
from workers.common.messages.reason import Json, Reason
from workers.common.release import parse_release
from workers.common.spec.model import can_use_kernels
from workers.recipes.finetune.option_groups.training import KERNEL_VERSION

FIRST_RELEASE = "0.6.0"
"""The first release whose nodes have KERNEL_VERSION and padding-free micro-batches."""


def choose_kernels(choice: Choice, releases: Collection[str] = ()) -> Choice:
    """Complete the spec of a new job that has its device. `releases` are those of the nodes, with "" if unknown."""
    spec = choice.spec
    fields = read_fields(spec)
    if fields is None or not isinstance(spec.get("params"), dict):
        return choice
    if fields.resources.device == "npu" and not are_all_old(releases):
        spec = _set_default(spec, "stack_experts", True)
        choice = Choice(spec, choice.notes)
    given = spec["params"].get("kernels")
    if not can_use_kernels(fields):
        return Choice(spec, (*choice.notes, Reason.of("finetune_kernels_unused", value=given))) if given else choice
    if given is not None:
        return choice
    if are_all_old(releases):
        return Choice(spec, (*choice.notes, Reason.of("finetune_kernels_lacking", value=KERNEL_VERSION)))
    return Choice(_set_default(spec, "kernels", KERNEL_VERSION), choice.notes)


def are_all_old(releases: Collection[str]) -> bool:
    """Return whether there are nodes, and all are known to precede FIRST_RELEASE."""
    are_old = [bool(release) and parse_release(release) < parse_release(FIRST_RELEASE) for release in releases]
    return bool(are_old) and all(are_old)


def keep_kernels(spec: Json, earlier: Json) -> Json:
    """Return a spec with those of an earlier job's choices that it does not make itself."""
    for name in ("kernels", "stack_experts"):
        if (value := (earlier.get("params") or {}).get(name)) is not None:
            spec = _set_default(spec, name, value)
    return spec


def _set_default(spec: Json, name: str, value: object) -> Json:
    is_unset = isinstance(spec.get("params"), dict) and spec["params"].get(name) is None
    return spec | {"params": spec["params"] | {name: value}} if is_unset else spec
