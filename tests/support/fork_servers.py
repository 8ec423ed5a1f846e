"""Fork servers shared by the tests' local runs, so that MindSpore is imported only once."""

import os
from datetime import timedelta

from service.settings import ROOT
from workers.common.wire.forks import MARK, Fork
from workers.host.environment import LATE
from workers.host.forking import ForkServers

SERVERS = ForkServers(ROOT / ".artefacts" / "forks", timedelta(minutes=5))
"""The idle timeout spans the files that run between two uses of one environment."""
STDERR = 2


def build_request(folder, env, **variables):
    """Return the request for a process with a rank's environment, and with `variables` that are set after the fork."""
    late = {name: env[name] for name in LATE if name in env} | variables
    return Fork(f"{MARK}={env[MARK]}", str(folder), late, 0, os.getpid())
