"""The process that checks and computes the kernels of one client, in the device memory that it shares with it.

It reads JSON lines from the socket that is its standard input, and ends with the client:

- `["plan", number, name, arguments, attributes]` checks a call.
- `["run", [number, address, ...], ...]` runs planned calls on tensors at these offsets of the memory file.

The reply is a line with `-` and a message, or with `+` and, for each output that was resized, the index of its call,
its own index, its rank and its lengths.
"""

import contextlib
import json
import mmap
import signal
import socket
import sys
from pathlib import Path

import numpy as np

from tests.cann.calls import decode_call
from tests.cann.settings import read_settings
from tests.cann.tensors import KernelError

MEMORY_FILE = 3


class Device:
    def __init__(self, folder, index):
        settings = read_settings(folder)
        self._skip_above = int(settings["skip_above_bytes"])
        self._flip_file = folder / "faults" / f"{index}.flip"
        self._memory = mmap.mmap(MEMORY_FILE, 0)
        self._start = np.frombuffer(self._memory, np.uint8, 1).ctypes.data
        self._calls = {}

    def plan(self, number, *call):
        self._calls[number] = decode_call(*call)
        return []

    def run(self, *launches):
        faulty_kernel = self._read_faulty_kernel()
        resized = []
        for position, (number, *addresses) in enumerate(launches):
            call = self._calls[number]
            for tensor, address in zip(call.tensors, addresses, strict=True):
                tensor.bind(self._memory, address)
            self._compute(call)
            if faulty_kernel and faulty_kernel in call.name:
                flip_bit(call.list_results()[0])
            for index, tensor in enumerate(call.tensors):
                if tensor.stored.shape != tensor.shape:
                    resized += [position, index, tensor.stored.ndim, *tensor.stored.shape]
        return resized

    def _read_faulty_kernel(self):
        with contextlib.suppress(FileNotFoundError):
            return self._flip_file.read_text()
        return None

    def _compute(self, call):
        if self._skip_above and any(tensor.nbytes > self._skip_above for tensor in call.tensors):
            for tensor in call.list_results():
                self._set_placeholder(tensor)
            return
        try:
            call.kernel.compute(**call.arguments)
        except Exception as error:
            raise KernelError(f"{call}: {type(error).__name__}: {error}") from error

    def _set_placeholder(self, tensor):
        """Give the result of a skipped kernel repeatable values, from which a finite loss and an update follow."""
        if tensor.nbytes <= self._skip_above:
            tensor.write(1 if "float" in tensor.dtype else 0)
        elif tensor.is_contiguous:
            self._discard(tensor.stored.ctypes.data - self._start, tensor.nbytes)

    def _discard(self, start, size):
        """Set bytes to zero without touching their pages."""
        head = -start % mmap.PAGESIZE
        tail = (size - head) % mmap.PAGESIZE
        self._memory.madvise(mmap.MADV_REMOVE, start + head, size - head - tail)
        self._memory[start : start + head] = bytes(head)
        self._memory[start + size - tail : start + size] = bytes(tail)


def flip_bit(tensor):
    """Flip the fourth bit of a float32 mantissa, or that of the same position in another type, in the last element."""
    if tensor.stored.size:
        element = tensor.stored[(*[-1] * tensor.stored.ndim, None)].view(np.uint8)
        element[max(len(element) - 2, 0)] ^= 8


def serve(device, connection):
    for line in connection.makefile():
        action, *arguments = json.loads(line)
        try:
            reply = "+" + " ".join(map(str, getattr(device, action)(*arguments)))
        except KernelError as error:
            reply = "-" + " ".join(str(error).split())
        connection.sendall(f"{reply}\n".encode())


if __name__ == "__main__":
    np.seterr(all="ignore")
    # A signal to the client's process group would not stop a real device.
    for number in signal.SIGINT, signal.SIGTERM:
        signal.signal(number, signal.SIG_IGN)
    with contextlib.suppress(ConnectionError):
        serve(Device(Path(sys.argv[1], "emulator"), sys.argv[2]), socket.socket(fileno=0))
