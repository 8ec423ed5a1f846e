"""`python FILE ARGUMENTS` in a child of a fork server that has imported an unmodified MindSpore.

It saves 3 CPU seconds per process, and msrun needs four processes. The child ends as an interpreter does: it joins its
threads, runs its exit handlers and flushes its files.
"""

import atexit
import builtins
import ctypes
import gc
import io
import json
import os
import sys
import traceback
import types
from dataclasses import replace
from pathlib import Path

from tests.support.fork_servers import SERVERS, STDERR, build_request
from workers.common.wire.forks import Kind
from workers.host.environment import environment
from workers.host.forking import fork

PLAIN_SERVERS = replace(SERVERS, kind=Kind("tests.elastic.generated.interpreter", "mindspore"))
SEARCH_PATH = f"{Path(__file__).with_name('bin')}{os.pathsep}{os.defpath}"
LAUNCHER_PREFIXES = "MS_", "RANK_", "DEVICE_"


def start_python(arguments, folder, output, variables):
    """Return the child, which writes to the descriptor `output`. Closing its `server` kills it."""
    env = environment(os.environ, {"PATH": SEARCH_PATH, "PLAIN_PYTHON": sys.executable}, f"plain-{os.getpid()}")
    request = build_request(folder, env, **variables, FORKED_ARGUMENTS=json.dumps(list(map(str, arguments))))
    return fork(request, [output, output], env, PLAIN_SERVERS)


def forward():
    """Run this process's command line in a child, and exit with its code."""
    variables = {name: value for name, value in os.environ.items() if name.startswith(LAUNCHER_PREFIXES)}
    sys.exit(start_python(sys.argv[1:], Path.cwd(), STDERR, variables).wait())


def run_and_exit(_):
    """The fork server's entry point."""
    sys.argv = json.loads(os.environ.pop("FORKED_ARGUMENTS"))
    atexit.register(flush_files)
    ctypes.pythonapi.Py_Exit(run_main(Path(sys.argv[0]).absolute()))


def flush_files():
    """The server has frozen MindSpore's objects, so the last collection would miss the files that they keep alive."""
    for item in gc.get_objects():
        if type(item) in (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom) and not item.closed:
            item.flush()


def run_main(path):
    """Run a file as the main module, and return the exit code."""
    sys.path[0] = str(path.parent)
    sys.modules["__main__"] = types.ModuleType("__main__")
    variables = vars(sys.modules["__main__"])
    variables.update(__file__=str(path), __builtins__=builtins)
    try:
        exec(compile(path.read_text(), path, "exec"), variables)
    except SystemExit as ended:
        return ended.code or 0
    except Exception:  # noqa: BLE001
        traceback.print_exc()
        return 1
    return 0


if __name__ == "__main__":  # a server that cannot fork safely starts a new interpreter
    run_and_exit(None)
