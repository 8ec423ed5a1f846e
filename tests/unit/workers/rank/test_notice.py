"""SIGTERM is a preemption notice only for the rank process that receives it."""

import subprocess
import sys

from service.settings import ROOT
from workers.common.messages.reason import Reason

CHILDREN = """
import multiprocessing, os, signal, time
from workers.rank.notice import on_notice

def wait():
    time.sleep(60)

told = []
on_notice(told.append)
fork = multiprocessing.get_context("fork")
child = fork.Process(target=wait)
child.start()
child.terminate()
child.join(20)
with fork.Pool(2) as pool:
    pool.map(abs, range(4))
time.sleep(0.2)
print(child.exitcode, told)
os.kill(os.getpid(), signal.SIGTERM)
time.sleep(0.2)
print(told)
signal.signal(signal.SIGTERM, lambda number, frame: os._exit(7))
child = fork.Process(target=wait)
child.start()
child.terminate()
child.join(20)
print(child.exitcode)
"""


def test_sigterm_to_a_child_is_not_a_preemption_notice() -> None:
    done = subprocess.run([sys.executable, "-c", CHILDREN], cwd=ROOT, capture_output=True, text=True, timeout=60)
    assert done.stdout.splitlines() == ["-15 []", str([Reason.of("by_sigterm")]), "7"], done.stderr
