"""A process that runs functions of the tests with MindSpore on an emulated device.

The plugin loads only if CANN is on the library path at startup, so pytest's own process cannot use the emulator.
"""

import os
import signal
import sys
import traceback
from contextlib import closing, suppress
from dataclasses import replace
from datetime import timedelta
from multiprocessing import Pipe
from multiprocessing.connection import Connection

from tests.cann.forks import fork_on_node
from tests.cann.node import Node
from tests.support.fork_servers import SERVERS, STDERR, build_request
from workers.common.collector import freeze_imports
from workers.common.wire.devices import VISIBLE_VARIABLES
from workers.common.wire.forks import Kind
from workers.host.environment import environment

WORKER_SERVERS = replace(SERVERS, kind=Kind("tests.cann.worker", ""))


class WorkerError(Exception):
    """A function raised an exception in the worker, or the worker ended."""


class Worker:
    """Starts on the first call, and again after a crash. Calls share MindSpore's state, except an open tape.

    With an empty `target`, the functions select MindSpore's device themselves. Those that start as a rank does also
    select the deterministic mode themselves, which MindSpore allows only once.
    """

    def __init__(self, node, device=0, target="Ascend", *, is_deterministic=False):
        self.node = node
        self._settings = target, is_deterministic
        kind = "npu" if isinstance(node, Node) else "gpu"
        outer = os.environ | {VISIBLE_VARIABLES[kind]: str(device)}
        self._environment = environment(outer, node.variables, f"worker-{os.getpid()}", kind)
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
            request = build_request(self.node.home, self._environment)
            self._process = fork_on_node(request, [other.fileno(), STDERR], self._environment, WORKER_SERVERS)
        self._connection.send(self._settings)

    def close(self):
        """End the process, and return its exit status."""
        process = self._process
        self._process = None
        if process is None:
            return None
        self._connection.close()
        with closing(process.server):
            if process.wait(timedelta(seconds=1)) is None:
                with suppress(ProcessLookupError):
                    os.kill(process.pid, signal.SIGKILL)
            return process.wait()


def run_and_exit(channel):
    """The fork server's entry point."""
    with freeze_imports():
        import mindspore as ms

    connection = Connection(channel)
    target, is_deterministic = connection.recv()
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
        # An error within `ms.grad` leaves the tape open. Later tests' gradients would count as nested in it.
        if ms.nn.cell._pynative_executor.grad_flag():
            ms.nn.cell._pynative_executor.clear_res()


if __name__ == "__main__":
    run_and_exit(int(sys.argv[1]))
