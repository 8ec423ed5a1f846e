"""A ctypes binding of HCCL and CANN's runtime, outside MindSpore's process groups, which cannot change members.

Tested on an emulator, never on hardware. The structures follow hccl_types.h.
"""

import ctypes
import os
import struct
import threading
from collections import Counter
from collections.abc import Callable, Sequence
from ctypes import byref, c_char_p, c_int32, c_size_t, c_uint32, c_void_p
from functools import cache
from typing import Any

from workers.common.errors import HcclError
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason

RUNTIME_LIBRARY = "libascendcl.so"
HCCL_LIBRARY = "libhccl.so"
SIGNATURES = {
    "aclrtGetCurrentContext": (c_void_p,),
    "aclrtSetCurrentContext": (c_void_p,),
    "aclrtSynchronizeDeviceWithTimeout": (c_int32,),
    "aclrtCreateStream": (c_void_p,),
    "aclrtDestroyStream": (c_void_p,),
    "aclrtStreamAbort": (c_void_p,),
    "aclrtStreamQuery": (c_void_p, c_void_p),
    "aclrtStreamWaitEvent": (c_void_p, c_void_p),
    "aclrtCreateEventExWithFlag": (c_void_p, c_uint32),
    "aclrtDestroyEvent": (c_void_p,),
    "aclrtRecordEvent": (c_void_p, c_void_p),
    "aclrtQueryEventStatus": (c_void_p, c_void_p),
    "aclrtMalloc": (c_void_p, c_size_t, c_int32),
    "aclrtFree": (c_void_p,),
    "aclrtMemcpy": (c_void_p, c_size_t, c_void_p, c_size_t, c_int32),
    "HcclGetRootInfo": (c_void_p,),
    "HcclCommInitRootInfoConfig": (c_uint32, c_char_p, c_uint32, c_char_p, c_void_p),
    "HcclCommDestroy": (c_void_p,),
    "HcclBatchSendRecv": (c_char_p, c_uint32, c_void_p, c_void_p),
    "HcclAlltoAllV": (*(c_void_p, c_char_p, c_char_p, c_int32) * 2, c_void_p, c_void_p),
}
ROOT_INFO_BYTES = 4108
CONFIG = struct.Struct("@NIIQ II 256x IIII Q Bi 1778x 0Q")
"""HcclCommConfig up to version 8, which added the execution timeout. An older HCCL ignores the fields that it lacks."""
CONFIG_MAGIC = 0xF0F0F0F0
CONFIG_VERSION = 8
UNSET = 0xFFFFFFFF
ITEM = struct.Struct("@iPQiI")
"""HcclSendRecvItem: the direction, the address, the count, the type and the peer."""
SEND = 0
RECEIVE = 1
UINT8 = 7
HCCL_E_AGAIN = 20
EVENT_SYNC = 1
EVENT_PROGRESS = 2
TO_DEVICE = 1
TO_HOST = 2
Item = tuple[int, int, int, int]
"""SEND or RECEIVE, the peer's rank in the communicator, a device address, and a number of bytes above zero."""


def set_socket_defaults(address: str) -> None:
    """Make HCCL listen where the rank does, on free ports, unless the node or the spec has chosen otherwise.

    HCCL has no authentication, and would take the first interface by name, and ports that may be in use.
    """
    if "HCCL_SOCKET_IFNAME" not in os.environ:  # HCCL_IF_IP would take precedence
        os.environ.setdefault("HCCL_IF_IP", address)
    if "HCCL_IF_BASE_PORT" not in os.environ:
        os.environ.setdefault("HCCL_HOST_SOCKET_PORT_RANGE", "auto")


def reset_expansion_mode() -> None:
    """Leave HCCL in the chip's default mode, which is the one that the doctor has checked.

    Inference servers export the mode AIV, which does not support concurrent communicators.
    """
    os.environ.pop("HCCL_OP_EXPANSION_MODE", None)


@cache
def _find_function(name: str) -> Callable[..., int]:
    try:
        function = getattr(ctypes.CDLL(HCCL_LIBRARY if name.startswith("Hccl") else RUNTIME_LIBRARY), name)
    except (AttributeError, OSError) as error:
        raise HcclError(Reason.of("hccl_function_missing", name=name, why=error)) from error
    function.argtypes = SIGNATURES[name]
    return function  # type: ignore[no-any-return]


def call(name: str, *arguments: Any) -> None:
    """Call a function of CANN without the GIL. Raises HcclError."""
    if status := _find_function(name)(*arguments):
        raise HcclError(Reason.of(Code.HCCL_CALL_FAILED, name=name, status=status), status=status)


def create(name: str, *arguments: Any) -> int:
    """Call a function whose first parameter receives a handle, and return that."""
    handle = c_void_p()
    call(name, byref(handle), *arguments)
    return handle.value or 0


class DeviceContext(threading.local):
    """MindSpore's device context. CANN refuses the calls of a thread that has not bound it."""

    def __init__(self, handle: int) -> None:
        self._handle = handle
        self._is_bound = False

    def bind(self) -> None:
        """Make it the calling thread's context."""
        if not self._is_bound:
            call("aclrtSetCurrentContext", self._handle)
            self._is_bound = True


@cache
def get_context() -> DeviceContext:
    """Return the context of the thread that first calls this, on which MindSpore must have opened the device."""
    return DeviceContext(create("aclrtGetCurrentContext"))


def create_root_info() -> bytes:
    """Start the server at which the ranks of one communicator meet, and return its address."""
    info = ctypes.create_string_buffer(ROOT_INFO_BYTES)
    call("HcclGetRootInfo", info)
    return info.raw


def create_communicator(root_info: bytes, rank: int, size: int, buffer_mib: int, timeout_seconds: int) -> int:
    """Block until all ranks have joined, or HCCL_CONNECT_TIMEOUT has passed. Calls must not overlap in a process."""
    header = CONFIG.size, CONFIG_MAGIC, CONFIG_VERSION, 0
    config = CONFIG.pack(*header, buffer_mib, 0, 0, UNSET, UNSET, 0, 0, 0, timeout_seconds)
    handle = c_void_p()
    call("HcclCommInitRootInfoConfig", size, root_info, rank, config, byref(handle))
    return handle.value or 0


def launch_batch(communicator: int, stream: int, items: Sequence[Item]) -> None:
    """Queue sends and receives, which use one link at a time. The first call with a peer blocks until its own."""
    packed = b"".join([ITEM.pack(direction, address, size, UINT8, peer) for direction, peer, address, size in items])
    call("HcclBatchSendRecv", packed, len(items), communicator, stream)


def launch_all_to_all(communicator: int, stream: int, items: Sequence[Item], size: int, calls: int) -> None:
    """Do the same as `launch_batch`, on all links at once, in `calls` collectives that all `size` ranks must make.

    The ranks must share one mesh. Otherwise each call blocks the host until all ranks have made it.
    """
    for sends, receives in split_all_to_all(items, calls):
        call("HcclAlltoAllV", *_pack_side(sends, size), *_pack_side(receives, size), communicator, stream)


def split_all_to_all(items: Sequence[Item], calls: int) -> list[tuple[list[Item], list[Item]]]:
    """Return each call's sends and receives, at most one for each peer.

    A call lasts as long as its largest item, so the first has the largest of each link, and so on.
    """
    parts: list[tuple[list[Item], list[Item]]] = [([], []) for _ in range(calls)]
    counts = Counter[tuple[int, int]]()
    for item in sorted(items, key=lambda item: -item[3]):
        parts[counts[item[:2]]][item[0]].append(item)
        counts[item[:2]] += 1
    return parts


def _pack_side(items: Sequence[Item], size: int) -> tuple[int, bytes, bytes, int]:
    """Return a buffer, its counts and offsets, and their type. HCCL touches only the items, so none is copied."""
    base = min((address for _, _, address, _ in items), default=0)
    counts = [0] * size
    offsets = [0] * size
    for _, peer, address, length in items:
        counts[peer] = length
        offsets[peer] = address - base
    return base, struct.pack(f"{size}Q", *counts), struct.pack(f"{size}Q", *offsets), UINT8


def is_event_complete(event: int) -> bool:
    """Return whether the tasks before an event have run."""
    status = c_int32()
    call("aclrtQueryEventStatus", event, byref(status))
    return status.value == 1


def is_stream_idle(stream: int) -> bool:
    """Return whether a stream has no task left."""
    status = c_int32()
    call("aclrtStreamQuery", stream, byref(status))
    return status.value == 0
