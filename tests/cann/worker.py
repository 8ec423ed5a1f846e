"""A process that runs functions of the tests with MindSpore on an emulated device.

The plugin loads only if CANN is on the library path at startup, so pytest's own process cannot use the emulator.
"""

import contextlib
import gc
import os
import subprocess
import sys
import traceback
from multiprocessing import Pipe
from multiprocessing.connection import Connection


class WorkerError(Exception):
    """A function raised an exception in the worker, or the worker ended."""


class Worker:
    """Starts on the first call, and again after a crash. Calls share MindSpore's global state.

    With an empty `target`, the functions select MindSpore's device themselves. Those that start as a rank does also
    select the deterministic mode themselves, which MindSpore allows only once.
    """

    def __init__(self, node, device=0, target="Ascend", *, is_deterministic=False):
        self.node = node
        self._arguments = target, "deterministic" if is_deterministic else ""
        self._environment = os.environ | node.variables | {"ASCEND_RT_VISIBLE_DEVICES": str(device), "GLOG_v": "3"}
        self._process = None

    def call(self, function, *arguments, **keywords):
        """Return the result of a module-level function. The arguments and the result are pickled."""
        if self._process is None:
            self._start()
        try:
            self._connection.send((function, arguments, keywords))
            error, result = self._connection.recv()
        except (EOFError, ConnectionError):
            raise WorkerError(f"the worker ended with status {self.close()}") from None
        if error:
            raise WorkerError(error)
        return result

    def _start(self):
        self._connection, other = Pipe()
        with other:
            command = [sys.executable, "-m", __name__, str(other.fileno()), *self._arguments]
            self._process = subprocess.Popen(
                command, env=self._environment, pass_fds=[other.fileno()], cwd=self.node.home
            )

    def close(self):
        """End the process, and return its exit status."""
        process = self._process
        self._process = None
        if process is None:
            return None
        self._connection.close()
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(1)
        process.kill()
        return process.wait()


def serve(connection, target, is_deterministic):
    gc.disable()
    import mindspore as ms

    gc.freeze()  # collections would traverse the imported objects again and again
    gc.enable()
    if target:
        ms.set_device(target)
    if is_deterministic:
        ms.set_deterministic(True)
    while True:
        try:
            function, arguments, keywords = connection.recv()
        except EOFError:
            os._exit(0)
        try:
            connection.send((None, function(*arguments, **keywords)))
        except BaseException:  # noqa: BLE001 - pytest's failures are not Exceptions
            connection.send((traceback.format_exc(), None))


if __name__ == "__main__":
    serve(Connection(int(sys.argv[1])), sys.argv[2], bool(sys.argv[3]))
