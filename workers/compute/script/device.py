"""Binding of a script to its rank's device, whichever device the script names.

A rank sees one accelerator, numbered 0. Tested on an emulator, never on hardware.

The device is set to 0 before the script starts, because `init()` would otherwise select the one whose number is the
local rank. Exposing all of a job's devices on a node to each of its ranks would keep `DEVICE_ID` equal to the local
rank. But that set is known only after the rank has imported MindSpore, and a script could still name a device that
belongs to another rank.
"""

import functools
import os
import sys
from typing import Any

import mindspore as ms
from mindspore import device_manager

from workers.common.messages.reason import Reason
from workers.common.wire.devices import VISIBLE_VARIABLES, DeviceKind
from workers.compute.device.interface import Accelerator
from workers.compute.device.runtime import get_device
from workers.compute.internals.communication import ignore_backend_name, restore_local_rank
from workers.compute.internals.runtime import map_context_value
from workers.compute.script.errors import DeviceRefused

KINDS: dict[str, DeviceKind] = {"CPU": "cpu", "Ascend": "npu", "Davinci": "npu", "GPU": "gpu"}
"""Device kinds by MindSpore's `device_target`."""
HIDING_VALUES = ("", "-1")


def bind_device(kind: DeviceKind, local_rank: int) -> None:
    """Select the rank's device and keep the script on it. Raise ProgramError if the device is missing."""
    device = get_device(kind)
    if isinstance(device, Accelerator):
        device.select()
    elif kind != "cpu":
        ms.set_device(device.target, 0)  # without an explicit number, init() replaces it with the local rank
    elif ms.get_context("device_target") != "CPU":
        ms.set_context(device_target="CPU")  # unlike set_device, this leaves the number to the script
    guard_target(kind)
    if kind != "cpu":
        restore_local_rank(local_rank)


def guard_target(kind: DeviceKind, *, is_on_cpu: bool = False) -> None:
    """Make `set_device` and `set_context` refuse another kind of device, and map every accelerator number to 0.

    With `is_on_cpu`, the CPU takes the device's place.
    """
    own_target = get_device("cpu" if is_on_cpu else kind).target
    if is_on_cpu:
        ignore_backend_name()
    _pin_visible_devices()
    rank_pid = os.getpid()
    set_device = ms.set_device

    def resolve_target(target: str) -> str:
        is_cpu_child = target == "CPU" and os.getpid() != rank_pid  # such as a data loading worker
        if target not in KINDS or is_cpu_child:
            return target  # MindSpore rejects unknown names itself
        if KINDS[target] != kind:
            raise DeviceRefused(_explain_mismatch(target, kind))
        return own_target

    def resolve_id(number: Any) -> Any:
        if kind == "cpu" or not isinstance(number, int) or number <= 0:
            return number
        _log_once(f"device {number} is mapped to this rank's {kind.upper()}, which is device 0")
        return 0

    @functools.wraps(set_device)
    def guarded_set_device(device_target: str, device_id: int | None = None) -> None:
        set_device(resolve_target(device_target), resolve_id(device_id))

    ms.set_device = guarded_set_device
    device_manager.set_device = guarded_set_device
    map_context_value("device_target", resolve_target)
    map_context_value("device_id", resolve_id)


def _explain_mismatch(target: str, kind: DeviceKind) -> Reason:
    if kind == "cpu":
        return Reason.of("script_device_not_requested", target=target, field=KINDS[target])
    return Reason.of("script_device_mismatch", target=target, field=kind)


def _pin_visible_devices() -> None:
    """Keep the script from exposing other jobs' accelerators through `os.environ`. It may still hide its own."""
    pinned = {name: os.environ[name] for name in VISIBLE_VARIABLES.values() if name in os.environ}
    set_item = os._Environ.__setitem__
    delete_item = os._Environ.__delitem__

    def guarded_set_item(self: Any, name: Any, value: Any) -> None:
        if name in pinned and value not in (pinned[name], *HIDING_VALUES):
            _log_once(f"{name}={value} is ignored, because Muster assigns this rank's devices")
            value = pinned[name]
        set_item(self, name, value)

    def guarded_delete_item(self: Any, name: Any) -> None:
        delete_item(self, name)
        if name in pinned:
            os.putenv(name, pinned[name])  # without the variable, a driver exposes every device

    os._Environ.__setitem__ = guarded_set_item  # type: ignore[method-assign]
    os._Environ.__delitem__ = guarded_delete_item  # type: ignore[method-assign]


@functools.cache
def _log_once(text: str) -> None:
    sys.stderr.write(f"muster: {text}\n")
