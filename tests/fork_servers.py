"""Fork servers shared by the tests' local runs, so that MindSpore is imported only once."""

from datetime import timedelta

from service.settings import ROOT
from workers.host.forking import ForkServers

SERVERS = ForkServers(ROOT / ".artefacts" / "forks", timedelta(seconds=90))
