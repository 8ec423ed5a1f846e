"""Mapping of checkpoint tensors to the user's parameters by name and shape, for checkpoints of earlier releases."""

from collections import defaultdict
from collections.abc import Collection, Mapping
from itertools import accumulate

from workers.common.errors import ExportError
from workers.common.messages.reason import Reason
from workers.numerics.slices import SliceInfo
from workers.weights.index import Origin, Origins, WeightIndex

Shape = tuple[int, ...]
OPTIMIZER_STEP = "global_step"
"""A parameter that every MindSpore optimizer has."""
LOSS_SCALE = "scale_sense"
"""A parameter of training wrappers with loss scaling."""


def infer_program_index(shapes: Mapping[str, Shape]) -> WeightIndex:
    """Recognize slices, which are stored as NAME.OFFSET. Raises ExportError if the slice axis is ambiguous."""
    origins = {key: Origin(key) for key in shapes if "/" not in key}
    groups: defaultdict[str, dict[int, Shape]] = defaultdict(dict)
    for key in origins:
        name, _, offset = key.rpartition(".")
        if name and offset.isdecimal() and offset == str(int(offset)):
            groups[name][int(offset)] = shapes[key]
    for name, group in groups.items():
        axes = _find_tiled_axes(group)
        if not axes or _is_parameter_list(name, group, shapes):
            continue
        axis = axes[0] if len(axes) == 1 or len(group) == 1 else _choose_axis(name, shapes)
        whole = (*group[0][:axis], sum(shape[axis] for shape in group.values()), *group[0][axis + 1 :])
        origins |= {f"{name}.{offset}": Origin(name, slice=SliceInfo(name, whole, axis, offset)) for offset in group}
    return WeightIndex((origins,))


def _find_tiled_axes(group: Mapping[int, Shape]) -> list[int]:
    """Return the axes along which tensors at these offsets form one vector or matrix without gaps."""
    offsets = sorted(group)
    shapes = [group[offset] for offset in offsets]
    if {len(shape) for shape in shapes} not in ({1}, {2}):
        return []
    return [
        axis
        for axis in range(len(shapes[0]))
        if offsets == [*accumulate((shape[axis] for shape in shapes[:-1]), initial=0)]
        and len({shape[:axis] + shape[axis + 1 :] for shape in shapes}) == 1
    ]


def _is_parameter_list(name: str, group: Mapping[int, Shape], shapes: Mapping[str, Shape]) -> bool:
    """Distinguish parameters that the user numbered 0, 1, 2 from slices of width 1."""
    if max(group) >= len(group):
        return False
    attribute = name.rpartition(".")[2]
    if attribute == "bias":
        return shapes.get(f"{name.removesuffix('bias')}weight.0", ())[:-1] != group[0]
    return attribute not in ("weight", "embedding_table") or len(group[0]) == 1


def _choose_axis(name: str, shapes: Mapping[str, Shape]) -> int:
    """Return the axis of square slices. A column-parallel layer slices its bias; a row-parallel layer does not."""
    bias = f"{name.removesuffix('weight')}bias"
    if name.endswith("embedding_table") or f"{bias}.0" in shapes:
        return 0
    if bias in shapes:
        return 1
    raise ExportError(Reason.of("export_unknown_axis", name=name))


def infer_script_index(keys: Collection[str], *, uses_model: bool) -> WeightIndex:
    """Find the networks among a script's cells, whose parameters are stored as NUMBER/NAME, or NAME for cell 0.

    `uses_model`: the cells come from Model.train, as network, optimizer and training wrapper.
    """
    cells: defaultdict[int, dict[str, str]] = defaultdict(dict)
    for key in keys:
        number, separator, name = key.partition("/")
        if not separator:
            cells[0][key] = key
        elif number.isdecimal():
            cells[int(number)][name] = key
    networks: list[Origins] = []
    earlier: dict[str, str] = {}
    for index in sorted({0, *cells}):
        own = cells[index]
        following = cells[index + 1]
        if index == 0 or _is_network(own, following, uses_model=uses_model):
            # A shared parameter is stored with the first network only, but the optimizer's state still names it.
            trained = {name.partition(".")[2] for name in following} if uses_model else set()
            shared = {name: key for name, key in earlier.items() if name in trained}
            networks.append({key: Origin(name) for name, key in (shared | own).items()})
            earlier |= own
    return WeightIndex(tuple(networks), len(networks) - 1 if uses_model else 0)


def _is_network(names: Collection[str], following: Collection[str], *, uses_model: bool) -> bool:
    if OPTIMIZER_STEP in names:
        # Unlike an optimizer, a TrainOneStepCell has both NAME and its optimizer state, such as moment1.NAME.
        return any(name.partition(".")[2] in names for name in names)
    if LOSS_SCALE in names:
        return False
    return not uses_model or OPTIMIZER_STEP in following
