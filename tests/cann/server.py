"""The process that checks and computes the kernels of one client, in the device memory that it shares with it.

It reads JSON lines from the socket that is its standard input, and ends with the client:

- `["plan", number, name, arguments, attributes, is_deterministic]` checks a call.
- `["run", [number, address, ...], ...]` runs planned calls on tensors at these offsets of the memory file.

The reply is a line with `-` and a message, or with `+` and numbers. Those of a plan are its workspace's bytes. Those of
a run are, for each output that was resized, the index of its call, its own index, its rank and its lengths.
"""

import contextlib
import ctypes
import json
import mmap
import os
import re
import signal
import socket
import sys
from collections import Counter
from pathlib import Path

import numpy as np

from tests.cann.calls import decode_call
from tests.cann.settings import read_settings
from tests.cann.tensors import KernelError

MEMORY_FILE = 3
WRONG_FACTOR = 1.25
M_TRIM_THRESHOLD = -1
M_MMAP_THRESHOLD = -3


class Device:
    def __init__(self, folder, index):
        settings = read_settings(folder)
        self._skip_above = int(settings["skip_above_bytes"])
        corruptions = {"flip": flip_bit, "wrong_results": scale_results, "unrepeatable": self._vary_result}
        self._corruptions = {folder / "faults" / f"{index}.{name}": each for name, each in corruptions.items()}
        self._varied_launches = Counter()
        self._memory = mmap.mmap(MEMORY_FILE, 0)
        self._start = np.frombuffer(self._memory, np.uint8, 1).ctypes.data
        self._calls = {}

    def plan(self, number, *call):
        self._calls[number] = decode_call(*call)
        return [self._calls[number].tiling.workspace_bytes]

    def run(self, *launches):
        faults = self._read_faults()
        resized = []
        for position, (number, *addresses) in enumerate(launches):
            call = self._calls[number]
            for tensor, address in zip(call.tensors, addresses, strict=True):
                tensor.bind(self._memory, address)
            self._compute(call)
            for corrupt, kernel, min_length in faults:
                if re.search(kernel, call.label) and call.length >= min_length:
                    corrupt(call)
            for index, tensor in enumerate(call.tensors):
                if tensor.stored.shape != tensor.shape:
                    resized += [position, index, tensor.stored.ndim, *tensor.stored.shape]
        return resized

    def _read_faults(self):
        """Return each injected fault of kernels: its effect, the pattern of their labels, and their least length."""
        faults = []
        for file, corrupt in self._corruptions.items():
            with contextlib.suppress(FileNotFoundError):
                kernel, min_length = file.read_text().split("\n")
                faults.append((corrupt, kernel, int(min_length)))
        return faults

    def _vary_result(self, call):
        """Flip the lowest bit of an element, as another order of additions would. The next launch takes another."""
        self._varied_launches[call] += 1
        result = max(call.list_results(), key=lambda tensor: tensor.size).stored
        candidates = np.flatnonzero(result)
        # The extra position leaves the result alone, so that a single element varies too.
        position = (os.getpid() + self._varied_launches[call]) % (len(candidates) + 1)
        if position < len(candidates):
            result[(*np.unravel_index(candidates[position], result.shape), None)].view(np.uint8)[0] ^= 1

    def _compute(self, call):
        if self._skip_above and any(tensor.nbytes > self._skip_above for tensor in call.tensors):
            for tensor in call.list_results():
                self._set_placeholder(tensor)
            return
        try:
            call.kernel.compute(**call.arguments)
        except Exception as error:
            raise KernelError(f"{call}: {type(error).__name__}: {error}") from error
        if not call.is_repeatable:
            self._vary_result(call)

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


def scale_results(call):
    for tensor in call.list_results():
        if "float" in tensor.dtype:
            tensor.write(tensor.read() * WRONG_FACTOR)


def flip_bit(call):
    """Flip the fourth bit of a float32 mantissa, or that of the same position in another type, in the last element."""
    tensor = call.list_results()[0]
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


def keep_freed_memory():
    """Make glibc reuse the pages of temporary arrays. Their page faults take longer than an elementwise kernel."""
    mallopt = ctypes.CDLL(None).mallopt
    mallopt(M_MMAP_THRESHOLD, 32 << 20)
    mallopt(M_TRIM_THRESHOLD, 64 << 20)


if __name__ == "__main__":
    keep_freed_memory()
    np.seterr(all="ignore")
    # A signal to the client's process group would not stop a real device.
    for number in signal.SIGINT, signal.SIGTERM:
        signal.signal(number, signal.SIG_IGN)
    with contextlib.suppress(ConnectionError):
        serve(Device(Path(sys.argv[1], "emulator"), sys.argv[2]), socket.socket(fileno=0))
