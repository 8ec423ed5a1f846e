"""Classification of MindSpore's errors by their text, because it raises RuntimeError for nearly everything.

Many startup checks read an error as "this code or operator is unsupported", and choose another way. After a fault of
the device or a failed allocation, that would hide the cause, and the rank could choose differently from its
peers.
"""

import errno
import os
import re
import sys

from workers.common.error_text import summarize
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.common.wire.devices import DEVICE_VARIABLE

OUT_OF_MEMORY = re.compile(
    r"out of (\w+ )?memory|memory (is ?n[o']t|not) enough|(not enough|insufficient) (\w+ )?memory|bad_alloc|"
    r"(cannot|can't|unable to|failed to) (m?alloc|allocate)\b|\b(m?alloc|allocate|allocation)\b[\w ]{0,30} fail",
    re.IGNORECASE,
)
"""Matches failed allocations, but not the names in a user's code."""
HARDWARE_FAULT = re.compile(
    r"\bsync\w*( all)? ?st?r?eams?\w* (failed|error)|\b(acl)?rt(Synchronize|Memcpy|Memset)\w*( call)? (failed|error)|"
    r"\baclnn\w+(?<!GetWorkspaceSize) call failed|\b(code|ret|result|error)( is)?\W{1,4}507\d{3}\b|"
    r"\bcall aclnn\w+(?<!GetWorkspaceSize) failed|\ba?sync ?(copy|device to device|host to device)[\w ]{0,30} fail|"
    r"\bcuda(Stream|Device)Synchronize failed|uncorrectable ECC error|\bSync(HostToDevice|DeviceToHost) failed",
    re.IGNORECASE,
)
"""Matches failed waits, copies and launches, and CANN's runtime errors. `GetWorkspaceSize` only checks arguments."""


def is_hardware_fault(error: BaseException) -> bool:
    """Return whether an accelerator or its driver has failed, so that another node may succeed."""
    return isinstance(error, RuntimeError) and _has_accelerator() and bool(HARDWARE_FAULT.search(str(error)))


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether an allocation has failed, on the host or on an accelerator."""
    if isinstance(error, OSError):
        return error.errno == errno.ENOMEM
    return isinstance(error, MemoryError) or (
        isinstance(error, RuntimeError) and bool(OUT_OF_MEMORY.search(str(error)))
    )


def raise_if_fault(error: BaseException) -> None:
    """Raise an error again if an allocation or an accelerator has failed."""
    if is_out_of_memory(error) or is_hardware_fault(error):
        raise error


def attribute_to_device(error: BaseException, summary: str) -> str:
    """Return an error's summary, within a message that names the accelerator if that was the cause."""
    kind = os.environ.get(DEVICE_VARIABLE, "").upper()
    errors = [error, error.__cause__ or error]
    if any(isinstance(each, RuntimeError) and is_out_of_memory(each) for each in errors) and _has_accelerator():
        return Reason.of(Code.DEVICE_OUT_OF_MEMORY, kind=kind, why=summarize(summary))
    if any(map(is_hardware_fault, errors)):
        return Reason.of(Code.DEVICE_ERROR, kind=kind, why=summarize(summary))
    return summary


def _has_accelerator() -> bool:
    mindspore = sys.modules.get("mindspore")  # a rank may fail before it has imported MindSpore
    return mindspore is not None and mindspore.get_current_device().device_target != "CPU"
