"""Runs a module as `python -m` does, in a child of a fork server that has imported MindSpore and the rank's modules.

The child has a rank's environment. A reference that must import nothing of Muster needs a new interpreter instead.
"""

import json
import os
import runpy
import sys
import tempfile
from contextlib import closing
from dataclasses import replace

from tests.fork_servers import SERVERS, STDERR, build_request
from workers.common.wire.forks import Kind
from workers.host.environment import environment
from workers.host.forking import fork

MODULE_SERVERS = replace(SERVERS, kind=Kind("tests.numerics.forked", "tests.numerics.preloaded"))
STDOUT = 1


def run_module(module, *arguments, folder, **variables):
    """Run a module in a folder, assert that it succeeds, and return its standard output."""
    env = environment(os.environ, variables, f"module-{os.getpid()}")
    request = build_request(folder, env, FORKED_ARGUMENTS=json.dumps([module, *map(str, arguments)]))
    with tempfile.TemporaryFile("w+") as output:
        child = fork(request, [output.fileno(), STDERR], env, MODULE_SERVERS)
        with closing(child.server):
            code = child.wait()
        output.seek(0)
        text = output.read()
    assert code == 0, f"{module} exited with code {code}\n{text}"
    return text


def run_and_exit(output):
    """The fork server's entry point. The server prints any exception, and exits with code 1."""
    os.dup2(output, STDOUT)
    sys.argv = json.loads(os.environ.pop("FORKED_ARGUMENTS"))
    try:
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    except SystemExit as ended:
        if ended.code:
            raise
    sys.stdout.flush()
    os._exit(0)


if __name__ == "__main__":  # a server that cannot fork safely starts a new interpreter
    run_and_exit(int(sys.argv[1]))
