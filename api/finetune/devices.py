"""The choice of a recipe job's device and precision, as pure functions of the request and the cluster.

`auto` selects NPUs only if the job can start on them, and never GPUs, which are experimental.
"""

from dataclasses import dataclass

from api.finetune.request import RecipeRequest, read_fields
from service.admission.sizing import find_device_conflicts
from service.admission.supply import Supply
from service.admission.teams import check_minimum_size
from service.control.state.teams import Team
from workers.common.messages.reason import Json, Reason
from workers.common.spec.model import JobFields, Resources
from workers.common.wire.devices import npu_lacks_bf16

CHOSEN_FIELDS = ("resources", "precision", "placement")
"""The fields of the spec that depend on the cluster."""
UNKNOWN_TYPE = "unknown"
"""Stands for the type of a node on which `npu-smi` gave no answer. A worker group that never ran has the type ""."""


@dataclass(frozen=True, slots=True)
class Choice:
    """A job spec with its device and precision, and the notes that explain them to the user."""

    spec: Json
    notes: tuple[Reason, ...] = ()


def choose_device(request: RecipeRequest, spec: Json, supply: Supply, team: str) -> Choice:
    """Complete the spec of a new job. Overrides of `resources` or `precision` turn `device: auto` off."""
    is_automatic = request.device in (None, "auto")
    if read_fields(spec) is None:
        return Choice(spec)
    if not is_automatic or request.has_override("resources", "precision"):
        return _complete_named(request, spec, supply)
    if not supply.count_total("NPU"):
        return Choice(spec)
    choice = _choose_npu_precision(_set_default(spec, "resources", npu=1), supply)
    if obstacle := _find_obstacle(_get_fields(choice.spec), supply, team):
        return Choice(spec, (Reason.of("finetune_npus_unavailable", why=obstacle),))
    return Choice(choice.spec, (Reason.of("finetune_npus_chosen", precision=_get_compute(choice.spec)), *choice.notes))


def keep_device(request: RecipeRequest, spec: Json, job: str, earlier: Json) -> Choice:
    """Complete a valid spec with the device and precision of an earlier job's, unless the request names its own."""
    resources = earlier.get("resources", {})
    names_device = request.device not in (None, "auto") or request.has_override("resources.npu", "resources.gpu")
    if not names_device:
        spec = _set_default(spec, "resources", **{kind: resources.get(kind) for kind in ("npu", "gpu")})
    device = _get_fields(spec).resources.device
    if device != Resources.model_validate(resources).device:
        return Choice(spec, (_describe_device(spec),))
    spec = _set_default(spec, "placement", device_types=earlier.get("placement", {}).get("device_types"))
    precision = earlier.get("precision", {})
    kept = _set_default(spec, "precision", **precision)
    if _get_compute(kept) != precision.get("compute", "fp32"):  # the earlier loss scale does not apply
        return Choice(spec, (_describe_device(spec),))
    return Choice(
        kept, (Reason.of("finetune_device_kept", job=job, kind=device.upper(), precision=_get_compute(kept)),)
    )


def explain_rank_count(spec: Json, supply: Supply) -> list[Reason]:
    """Return a note if the job starts with fewer ranks than it asks for, because the cluster has too few NPUs."""
    fields = read_fields(spec)
    if fields is None or fields.resources.device != "npu":
        return []
    wanted = fields.first_ranks
    fitting = supply.count_fitting(fields, wanted)
    count = fitting - fitting % fields.layout.ranks
    if not fields.min_ranks <= count < wanted:  # admission warns of a job that cannot start
        return []
    return [Reason.of("finetune_fewer_ranks", value=wanted, most=fitting, count=count)]


def check_precision(request: RecipeRequest, choice: Choice) -> None:
    """Raise ValueError if the option `precision` asks for bf16 on a device that has none."""
    fields = read_fields(choice.spec)
    if fields is None or request.precision != "bf16":
        return
    if fields.precision.compute == "bf16" and fields.resources.device == "gpu":
        why = Reason.of("finetune_bf16_needs_npu", kind=fields.resources.device.upper())
        raise ValueError(Reason.all([why, *choice.notes]))


def _complete_named(request: RecipeRequest, spec: Json, supply: Supply) -> Choice:
    """Complete the spec of a request that decides its device itself."""
    device = _get_fields(spec).resources.device
    if device == "cpu":
        count = supply.count_total("NPU")
        return Choice(spec, (Reason.of("finetune_npus_idle", count=format(count, "g")),) if count else ())
    has_option = request.device == "npu" or request.precision in ("auto", "bf16")
    choice = _choose_npu_precision(spec, supply) if device == "npu" and has_option else Choice(spec)
    notes = [_describe_device(choice.spec), *choice.notes]
    has_default_precision = "precision" not in choice.spec
    if device == "npu" and has_default_precision:
        notes.append(Reason.of("finetune_bf16_unused"))
    return Choice(choice.spec, tuple(notes))


def _choose_npu_precision(spec: Json, supply: Supply) -> Choice:
    """Prefer bf16. If only some of the NPUs have it, restrict the job to those.

    A worker group that has neither run nor declared its type is assumed to have bf16.
    """
    fields = _get_fields(spec)
    is_named = "compute" in fields.precision.model_fields_set
    if is_named and fields.precision.compute != "bf16":
        return Choice(spec)
    types = _list_npu_types(fields, supply)
    lacking = sorted(name for name in types if name == UNKNOWN_TYPE or npu_lacks_bf16(name))
    in_bf16 = _set_default(spec, "precision", compute="bf16")
    if not lacking:
        return Choice(in_bf16)
    capable = sorted(types - {*lacking, ""})
    restricted = _set_default(in_bf16, "placement", device_types=capable)
    can_restrict = capable and "device_types" not in fields.placement.model_fields_set
    if can_restrict and _fits(_get_fields(restricted), supply):
        return Choice(restricted, (Reason.of("finetune_bf16_types", types=", ".join(capable)),))
    note = Reason.of("finetune_bf16_lacking", types=", ".join(lacking))
    return Choice(_set_default(spec, "precision", compute="fp32"), (note,))


def _list_npu_types(fields: JobFields, supply: Supply) -> set[str]:
    nodes = [node for node in supply.list_matching(fields) if node.is_alive and node.total.get("NPU")]
    return {node.labels.get("npu-type", UNKNOWN_TYPE) for node in nodes}


def _find_obstacle(fields: JobFields, supply: Supply, team: str) -> Reason | None:
    """Return why a job on NPUs would be refused, would fail at startup, or might never leave the queue."""
    ranks = fields.min_ranks
    if conflict := next(find_device_conflicts(fields, fields.layout), None):
        return conflict[2]
    if any(check_minimum_size(fields, supply.teams.get(team, Team(team)))):
        return Reason.of("finetune_npus_limit", team=team, count=ranks)
    if not _fits(fields, supply):
        return Reason.of("finetune_npus_short", count=ranks)
    if supply.count_obtainable("NPU", team) < ranks:
        return Reason.of("finetune_npus_reserved", team=team)
    return _find_bf16_obstacle(fields, supply) if fields.precision.compute == "bf16" else None


def _find_bf16_obstacle(fields: JobFields, supply: Supply) -> Reason | None:
    """Return a reason if the job fits only with NPUs that lack bf16. One of an unreported type may have it."""
    types = _list_npu_types(fields, supply)
    lacking = set(filter(npu_lacks_bf16, types))
    if not lacking or types & {UNKNOWN_TYPE, ""}:
        return None
    placement = fields.placement.model_copy(update={"device_types": sorted(types - lacking)})
    if placement.device_types and _fits(fields.model_copy(update={"placement": placement}), supply):
        return None
    return Reason.of("finetune_bf16_lacking", types=", ".join(sorted(lacking)))


def _describe_device(spec: Json) -> Reason:
    fields = _get_fields(spec)
    return Reason.of("finetune_device", kind=fields.resources.device.upper(), precision=fields.precision.compute)


def _fits(fields: JobFields, supply: Supply) -> bool:
    return supply.count_fitting(fields) >= fields.min_ranks


def _set_default(spec: Json, section: str, **values: object) -> Json:
    """Return the spec with those of the nonzero values that its section lacks."""
    given = {name: value for name, value in (spec.get(section) or {}).items() if value is not None}
    merged = {name: value for name, value in values.items() if value} | given
    return spec | {section: merged} if merged else spec


def _get_fields(spec: Json) -> JobFields:
    fields = read_fields(spec)
    assert fields is not None, "the choice adds only valid values to a valid spec"
    return fields


def _get_compute(spec: Json) -> str:
    return _get_fields(spec).precision.compute
