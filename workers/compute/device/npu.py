"""On which NPU does this process compute, and is it the one that it was given?

Ray, or a local run, names it in ASCEND_RT_VISIBLE_DEVICES; whatever its number, it is then the only one that CANN
shows. No machine of this project has one: `Ascend` was never run. It must not train.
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
from workers.wire.forks import VISIBLE


class Devices(Protocol):
    """The NPUs that this process sees."""

    def count(self) -> int:
        """Return how many there are; 0 where MindSpore cannot use any."""

    def choose(self) -> None:
        """Compute on the first one from now on, and the same bits each time."""

    def name(self) -> str:
        """Return what kind of chip it is."""


class Ascend:
    """The NPUs of this machine, by MindSpore's own functions."""

    def count(self) -> int:
        """See Devices.count. ProgramError where CANN cannot tell."""
        ascend = ms.device_context.ascend
        if not ascend.is_available():
            return 0
        try:
            return int(ascend.device_count())
        except RuntimeError as error:  # as where this user may not open /dev/davinci*
            raise ProgramError(f"CANN cannot count the NPUs here; see whether this user's `npu-smi info` does: {error}"
                               ) from error  # fmt: skip

    def choose(self) -> None:
        """See Devices.choose."""
        ms.set_device("Ascend", 0)
        ms.set_deterministic(True)
        # On a 910A CANN would run whole graphs, and nothing says that these see what road.py writes between two runs.
        ms.set_context(jit_config={"jit_level": "O0"})

    def name(self) -> str:
        """See Devices.name."""
        return str(ms.hal.get_device_name(0, "Ascend"))


def choose_npu(devices: Devices, environment: Mapping[str, str] = os.environ) -> dict[str, str]:
    """Compute on the NPU that this process was given; return what bits depend on with it. ProgramError without one."""
    if (count := devices.count()) == 0:
        raise ProgramError(
            "resources.npu asks for an NPU, and MindSpore finds none here; start Muster where CANN's set_env.sh was "
            "sourced, see `muster doctor --device npu`, or leave resources.npu out"
        )
    if count > 1:
        raise ProgramError(f"resources.npu gives a rank one NPU, and MindSpore sees {count}: {VISIBLE} is "
                           f"{environment.get(VISIBLE)!r}; let Ray set it, or name one")  # fmt: skip
    devices.choose()
    return {"device": f"NPU {devices.name()}", "cann": cann_version(Path(environment.get("ASCEND_HOME_PATH", "")))}


def loading_fault() -> str:
    """Return what MindSpore lacks to use NPUs, "" if it does not say."""
    return str(MSContext.get_instance().load_plugin_error()).partition("\n")[0]


def compiler_fault(module: str = "te") -> str:
    """Return why CANN cannot compile operators in this Python, "" if it can. `module`: its compiler."""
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
