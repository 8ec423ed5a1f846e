"""Mistakes in the setup of an Ascend node, which Ray would not report: if CANN fails, it counts the device files."""

import grp
import re
from collections.abc import Mapping, Sequence
from pathlib import Path

from workers.common.messages.reason import Reason
from workers.common.wire.devices import VISIBLE_VARIABLES, is_simulated, read_cann_version
from workers.host.npu_table import list_physical_ids
from workers.host.telemetry import DEVICES
from workers.isolation.drivers import NPUS

OLDEST_CANN = (8, 5)
"""The oldest release that the emulator models."""
MOUNT_VARIABLE = "ASCEND_VISIBLE_DEVICES"
"""Ascend's container runtime mounts the NPUs with these physical ids. CANN does not read it."""
NUMBERS = re.compile(r"[0-9]+(,[0-9]+)*,?")


def list_npu_warnings(environ: Mapping[str, str], folder: Path = DEVICES) -> list[Reason]:
    """Return what is wrong with the NPUs of a node that starts in this environment, unless it has or uses none."""
    is_hidden = environ.get(VISIBLE_VARIABLES["npu"]) == ""
    if is_hidden or is_simulated(environ) or not any(folder.glob(NPUS)):
        return []
    reasons = explain_unusable_npus(environ, folder), _explain_cann(environ), _explain_extra_npus(environ, folder)
    return [reason for reason in reasons if reason]


def explain_unusable_npus(environ: Mapping[str, str], folder: Path = DEVICES) -> Reason | None:
    """Return why CANN does not find the NPUs that the environment selects."""
    files = sorted(folder.glob(NPUS))
    if not files or is_simulated(environ):
        return None
    if not (physical_ids := list_physical_ids(folder)):
        return Reason.of("npu_files_denied", file=files[0], group=_find_group(files[0]))
    visible = environ.get(VISIBLE_VARIABLES["npu"])
    return _explain_selection(visible, physical_ids) if visible else None


def _explain_selection(visible: str, physical_ids: Sequence[int]) -> Reason | None:
    """CANN ignores the variable from its first invalid entry on, and finds no NPU if the entries do not ascend."""
    if not (numbers := _parse_numbers(visible)):
        return Reason.of("npu_selection_malformed", value=repr(visible), numbers=_join(range(len(physical_ids))))
    if max(numbers) >= len(physical_ids):
        selected = _select_numbers(numbers, physical_ids) or range(len(physical_ids))
        return Reason.of("npu_selection_physical", value=visible, ids=_join(physical_ids), numbers=_join(selected))
    if numbers != (ascending := sorted(set(numbers))):
        return Reason.of("npu_selection_unordered", value=visible, numbers=_join(ascending))
    return None


def _explain_cann(environ: Mapping[str, str]) -> Reason | None:
    if not environ.get("ASCEND_HOME_PATH"):
        return Reason.of("npu_cann_unset")
    version = read_cann_version(environ)
    release = tuple(map(int, re.findall(r"\d+", version)[:2]))
    return Reason.of("npu_cann_old", version=version) if release and release < OLDEST_CANN else None


def _explain_extra_npus(environ: Mapping[str, str], folder: Path) -> Reason | None:
    """A privileged container has the files of all NPUs, also of those that belong to other containers."""
    if VISIBLE_VARIABLES["npu"] in environ:
        return None
    physical_ids = list_physical_ids(folder)
    mounted = environ.get(MOUNT_VARIABLE, "")
    selected = _select_numbers(_parse_numbers(mounted), physical_ids)
    if not 0 < len(selected) < len(physical_ids):
        return None
    return Reason.of("npu_selection_ignored", value=mounted, count=len(physical_ids), numbers=_join(selected))


def _select_numbers(ids: Sequence[int], physical_ids: Sequence[int]) -> list[int]:
    """Return CANN's numbers for those of the physical ids that the node has."""
    return [number for number, physical_id in enumerate(physical_ids) if physical_id in ids]


def _parse_numbers(text: str) -> list[int]:
    return [int(entry) for entry in text.split(",") if entry] if NUMBERS.fullmatch(text) else []


def _join(numbers: Sequence[int]) -> str:
    return ",".join(map(str, numbers))


def _find_group(file: Path) -> str:
    gid = file.lstat().st_gid
    try:
        return grp.getgrgid(gid).gr_name
    except KeyError:  # a container may lack the host's group
        return str(gid)
