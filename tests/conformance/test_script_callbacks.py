"""The reference contains a script's callbacks. Each case has its own process, because an audit hook is permanent."""

import socket
import subprocess
import sys

import pytest

from service.settings import ROOT

PROGRAM = """
import os, signal, socket, sys
from workers.conformance.script_reference import callbacks

callbacks.LIMITS[signal.ITIMER_PROF] = 0.05
guard = callbacks.CallbackGuard()
address = "127.0.0.1", int(sys.argv[1])
earlier = socket.create_connection(address)
guard.disconnect()
calls = []

def callback():
    calls.append(1)
    exec(sys.argv[2])

guarded = guard.guard("Own", callback)
guarded()
guarded()
print(guard.has_connected, len(calls), guard.dropped["Own"].parts["kind"])
"""


@pytest.mark.parametrize(
    ("code", "why"),
    [
        ("while True:\n try: sum(range(99))\n except Exception: pass", "slow"),
        ("socket.create_connection(address)", "network"),
        ("earlier.sendall(b'again')", "raised"),
        ("os.system('true')", "program"),
        ("sys.exit(0)", "raised"),
    ],
    ids=["loop", "new connection", "open connection", "program", "exit"],
)
def test_a_callback_is_dropped_and_sends_nothing(code, why):
    with socket.create_server(("127.0.0.1", 0)) as server:
        command = [sys.executable, "-c", PROGRAM, str(server.getsockname()[1]), code]
        output = subprocess.run(command, cwd=ROOT, check=True, capture_output=True, text=True, timeout=60).stdout
        assert output.split() == ["True", "1", f"conformance_script_{why}"]
        server.setblocking(False)
        with server.accept()[0] as earlier:
            assert earlier.recv(9) == b""
        with pytest.raises(BlockingIOError):
            server.accept()
