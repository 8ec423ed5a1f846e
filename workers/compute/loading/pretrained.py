"""Matching of a program's parameters to the pretrained tensors in the files that `Program.weights` names."""

import os
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from difflib import get_close_matches
from fnmatch import fnmatchcase
from pathlib import Path

from mindspore import Parameter, nn

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.compute.device.restoring import restore_tensor
from workers.numerics.state import Array
from workers.program import Program
from workers.weights.huggingface.metadata import ModelMetadata
from workers.weights.huggingface.multimodal import COPIED_PREFIXES
from workers.weights.huggingface.prediction import find_layers
from workers.weights.pretrained.binding import get_binding, get_source
from workers.weights.pretrained.files import index_weights
from workers.weights.pretrained.tensors import STORAGE_TYPES, FileTensor

MAX_NAMED = 5
DERIVED_SUFFIXES = ("inv_freq", "lm_head.weight")
"""Stored copies of what models compute or tie. workers/weights/pretrained/tying.py checks the output head."""


@dataclass(frozen=True, slots=True)
class FileSource:
    """What initializes a parameter: a slice of one stored tensor, or the matrices of a stack."""

    tensors: Sequence[FileTensor]
    axis: int = 0
    offset: int = 0

    @property
    def dtype(self) -> str:
        """The stored type, or "" if the matrices differ in it."""
        first, *others = {tensor.dtype for tensor in self.tensors}
        return "" if others else first

    def __call__(self, out: Array) -> None:
        """Read the values into a contiguous array."""
        assert out.flags.c_contiguous, "reshaping would copy the array"
        for tensor, part in zip(self.tensors, out.reshape(len(self.tensors), -1), strict=True):
            tensor.read_into(part, self.axis, self.offset)


def list_parameters(program: Program) -> list[Parameter]:
    """Return the parameters of the network, the loss and `extra_state`, each once."""
    cells = [cell for cell in (program.network, program.loss) if isinstance(cell, nn.Cell)]
    found = [*(item for cell in cells for item in cell.get_parameters()), *program.extra_state]
    return list({id(item): item for item in found if isinstance(item, Parameter)}.values())


def list_weight_paths(program: Program) -> list[Path]:
    """Return the files and folders in `Program.weights`."""
    paths = [program.weights] if isinstance(program.weights, str | os.PathLike) else program.weights or ()
    return [Path(str(path)).expanduser() for path in paths]


def find_file_sources(program: Program, replaced: Mapping[str, FileTensor] | None = None) -> dict[int, FileSource]:
    """Return the source of each pretrained parameter by id. Raises ProgramError unless the files match the program.

    The tensors in `replaced` take precedence over those in the files.
    """
    others = _find_other_sources(program)
    if program.weights is None:
        return others
    tensors = {**index_weights(list_weight_paths(program)), **(replaced or {})}
    candidates = _drop_new_parameters(_list_candidate_names(program), program.new_parameters)
    names = {key: next((name for name in each if name in tensors), each[0]) for key, each in candidates.items()}
    loaded = [item for item in list_parameters(program) if id(item) in names]
    wanted = {id(item): bound.names if (bound := get_binding(item)) else [names[id(item)]] for item in loaded}
    _refuse_missing(list(dict.fromkeys(name for key in names for name in wanted[key])), tensors)
    return others | {id(item): _match_tensors(item, wanted[id(item)], tensors) for item in loaded}


def _find_other_sources(program: Program) -> dict[int, FileSource]:
    """Return the sources of the parameters that are bound to the files of other models."""
    models = defaultdict[Path, list[tuple[Parameter, Sequence[str]]]](list)
    for item in list_parameters(program):
        if (path := get_source(item)) and (bound := get_binding(item)):
            models[path].append((item, bound.names))
    sources: dict[int, FileSource] = {}
    for path, named in models.items():
        tensors = index_weights([path])
        if missing := [name for _, names in named for name in names if name not in tensors]:
            raise ProgramError(Reason.of("model_missing_weight", name=missing[0], path=path))
        sources |= {id(item): _match_tensors(item, names, tensors) for item, names in named}
    return sources


def describe_unused_tensors(program: Program, export: ModelMetadata | None) -> tuple[Reason, ...]:
    """Return notes if the files have weights that no parameter names, as when the model has too few layers."""
    if program.weights is None:
        return ()
    known = {name for names in _list_candidate_names(program).values() for name in names}
    stored = [name for name, tensor in index_weights(list_weight_paths(program)).items() if "float" in tensor.dtype]
    unused = [name for name in stored if name not in known and not name.endswith(DERIVED_SUFFIXES)]
    copied = {*export.copied, *export.shared_tables} if export else set()
    dropped = [name for name in unused if name not in copied]
    notes = [Reason.of("weights_unused", names=_format_names(dropped))] if dropped else []
    if prefixes := [f"{prefix}*" for prefix in COPIED_PREFIXES if any(name.startswith(prefix) for name in copied)]:
        notes.append(Reason.of("weights_copied", names=", ".join(prefixes)))
    return tuple(notes)


def describe_untrained_predictions(export: ModelMetadata | None) -> list[Reason]:
    """Return a note if the export copies the base's layers for multi-token prediction."""
    layers = find_layers(export.copied) if export else ()
    return [Reason.of("weights_mtp_copied", names=", ".join(f"{each}*" for each in sorted(layers)))] if layers else []


def load_parameters(program: Program, sources: Mapping[int, FileSource]) -> None:
    """Overwrite the program's allocated parameters with their pretrained values, one tensor at a time."""
    for item in list_parameters(program):
        if source := sources.get(id(item)):
            values = item.asnumpy().copy()
            source(values)
            restore_tensor(item, values, in_place=False)  # `build` may have given its memory to another parameter


def _list_candidate_names(program: Program) -> dict[int, list[str]]:
    """Return the names under which each parameter may be in `Program.weights`, by id and in order of preference."""
    names = defaultdict[int, list[str]](list)
    counts = Counter(item.name for item in program.network.get_parameters())
    for path, item in _walk_attributes(program.network):
        names[id(item)] += [item.name, path] if counts[item.name] == 1 else [path]
    names |= {id(item): [*bound.names] for item in list_parameters(program) if (bound := get_binding(item))}
    others = {id(item) for item in list_parameters(program) if get_source(item)}
    return {key: each for key, each in names.items() if key not in others}


def _walk_attributes(network: nn.Cell) -> Iterator[tuple[str, Parameter]]:
    """Yield attribute paths. A tied parameter has several, and files store it under any one."""
    for prefix, cell in network.cells_and_names():
        for name, item in cell.parameters_and_names(expand=False):
            yield f"{prefix}.{name}".removeprefix("."), item


def _drop_new_parameters(candidates: dict[int, list[str]], patterns: str | Sequence[str]) -> dict[int, list[str]]:
    new: set[int] = set()
    if isinstance(patterns, str):
        patterns = [patterns]
    for pattern in patterns:
        matched = {key for key, names in candidates.items() if any(fnmatchcase(name, pattern) for name in names)}
        if not matched:
            examples = ", ".join([names[0] for names in candidates.values()][-MAX_NAMED:])
            raise ProgramError(Reason.of("weights_unmatched_pattern", pattern=repr(pattern), examples=examples))
        new |= matched
    return {key: names for key, names in candidates.items() if key not in new}


def _refuse_missing(names: Sequence[str], tensors: Mapping[str, FileTensor]) -> None:
    missing = [name for name in names if name not in tensors]
    if not missing:
        return
    similar = get_close_matches(missing[0], tensors.keys() - names or tensors.keys(), cutoff=0)
    raise ProgramError(Reason.of("weights_missing", names=_format_names(missing), similar=", ".join(similar)))


def _format_names(names: Sequence[str]) -> str:
    listed = ", ".join(names[:MAX_NAMED])
    return Reason.of("and_more", names=listed, count=len(names) - MAX_NAMED) if len(names) > MAX_NAMED else listed


def _match_tensors(parameter: Parameter, names: Sequence[str], tensors: Mapping[str, FileTensor]) -> FileSource:
    bound = get_binding(parameter)
    info = bound.slice if bound else None
    shape = info.shape if info else tuple(parameter.shape)
    if bound and bound.stack:
        shape = bound.split_shape(shape)
    stored_shape = bound.shape if bound and bound.shape else shape
    for name in names:
        _check_tensor(name, tensors[name], stored_shape, str(parameter.dtype).lower())
    matched = [replace(tensors[name], shape=shape) for name in names]
    return FileSource(matched, info.axis, info.offset) if info else FileSource(matched)


def _check_tensor(name: str, tensor: FileTensor, stored_shape: tuple[int, ...], dtype: str) -> None:
    if tensor.shape != stored_shape:
        found = str(tensor.shape)
        expected = str(stored_shape)
        raise ProgramError(Reason.of("weights_shape", name=name, path=tensor.path, found=found, expected=expected))
    # Integers in place of floats are quantized weights, which mean nothing without their scales.
    if tensor.dtype not in STORAGE_TYPES or ("float" in tensor.dtype) != ("float" in dtype):
        raise ProgramError(Reason.of("weights_dtype", name=name, path=tensor.path, found=tensor.dtype, expected=dtype))
