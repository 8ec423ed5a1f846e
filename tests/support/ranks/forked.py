"""Runs a module as `python -m` does, in a child of a fork server that has imported MindSpore and the rank's modules.

The child has a rank's environment. A reference that must import nothing of Muster needs a new interpreter instead.
"""

import json
import os
import runpy
import socket
import sys
import tempfile
from contextlib import closing, contextmanager
from dataclasses import replace

from tests.support.fork_servers import SERVERS, STDERR, build_request
from workers.common.wire.forks import Kind
from workers.host.environment import environment
from workers.host.forking import fork

MODULE_SERVERS = replace(SERVERS, kind=Kind("tests.support.ranks.forked", "tests.support.ranks.preloaded"))
STDIN = 0
STDOUT = 1


def _fork_module(module, arguments, folder, variables, stream):
    env = environment(os.environ, variables, f"module-{os.getpid()}")
    request = build_request(folder, env, FORKED_ARGUMENTS=json.dumps([module, *map(str, arguments)]))
    return fork(request, [stream.fileno(), STDERR], env, MODULE_SERVERS)


@contextmanager
def open_module(module, *arguments, folder, **variables):
    """Start a module, and yield text files for its standard input and output. The server kills it afterwards."""
    ours, theirs = socket.socketpair()
    with theirs:
        child = _fork_module(module, arguments, folder, variables, theirs)
    with ours, closing(child.server), ours.makefile("w") as requests, ours.makefile("r") as replies:
        yield requests, replies


def run_module(module, *arguments, folder, **variables):
    """Run a module in a folder, assert that it succeeds, and return its standard output."""
    with tempfile.TemporaryFile("w+") as output:
        child = _fork_module(module, arguments, folder, variables, output)
        with closing(child.server):
            code = child.wait()
        output.seek(0)
        text = output.read()
    assert code == 0, f"{module} exited with code {code}\n{text}"
    return text


def run_and_exit(stream):
    """The fork server's entry point. The server prints any exception, and exits with code 1."""
    os.dup2(stream, STDIN)
    os.dup2(stream, STDOUT)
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
