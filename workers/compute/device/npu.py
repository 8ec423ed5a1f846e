"""Ascend NPU selection and CANN diagnostics.

Ray or the local launcher assigns one NPU through ASCEND_RT_VISIBLE_DEVICES, and CANN exposes it as device 0. `Ascend`
has not been tested on NPU hardware.
"""

import contextlib
import importlib
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Protocol

import mindspore as ms
from mindspore._c_expression import MSContext

from workers.errors import ProgramError
from workers.messages.reason import Reason
from workers.wire.forks import VISIBLE


class Devices(Protocol):
    """The NPUs that this process sees."""

    def count(self) -> int:
        """Return the number of NPUs that MindSpore can use."""

    def choose(self) -> None:
        """Select the first NPU and enable deterministic kernels."""

    def name(self) -> str:
        """Return the chip model."""


class Ascend:
    """The implementation of Devices on MindSpore's Ascend API."""

    def count(self) -> int:
        """See Devices.count. Raise ProgramError if the CANN query fails."""
        ascend = ms.device_context.ascend
        if not ascend.is_available():
            return 0
        try:
            return int(ascend.device_count())
        except RuntimeError as error:  # for example, no permission for /dev/davinci*
            raise ProgramError(Reason.of("refused_uncounted_npus", why=error)) from error

    def choose(self) -> None:
        """See Devices.choose."""
        ms.set_device("Ascend", 0)
        ms.set_deterministic(True)
        # Disable whole-graph execution (the 910A default), which may miss writes made by transfer.py between runs.
        ms.set_context(jit_config={"jit_level": "O0"})

    def name(self) -> str:
        """See Devices.name."""
        return str(ms.hal.get_device_name(0, "Ascend"))


def choose_npu(devices: Devices, environment: Mapping[str, str] = os.environ) -> dict[str, str]:
    """Select the assigned NPU and return its numeric class entries. Raise ProgramError unless there is exactly one."""
    if (count := devices.count()) == 0:
        raise ProgramError(Reason.of("refused_no_npu"))
    if count > 1:
        raise ProgramError(
            Reason.of("refused_many_npus", count=count, variable=VISIBLE, value=repr(environment.get(VISIBLE)))
        )
    devices.choose()
    return {"device": f"NPU {devices.name()}", "cann": cann_version(Path(environment.get("ASCEND_HOME_PATH", "")))}


def loading_fault() -> str:
    """Return MindSpore's error from loading the Ascend plugin, or ""."""
    return str(MSContext.get_instance().load_plugin_error()).partition("\n")[0]


def compiler_fault(module: str = "te") -> str:
    """Return the error from importing CANN's operator compiler, or ""."""
    try:
        importlib.import_module(module)
    except Exception as error:  # noqa: BLE001 - it runs CANN's code, which may raise anything
        return f"{type(error).__name__}: {error}"
    return ""


def cann_version(home: Path) -> str:
    """Return the version of the CANN that is installed there."""
    for file in (home / "compiler" / "version.info", *home.glob("*-linux/ascend_toolkit_install.info")):
        with contextlib.suppress(OSError):
            for line in file.read_text().splitlines():
                name, _, value = line.partition("=")
                if name.lower() == "version":
                    return value.strip()
    return "unknown"
