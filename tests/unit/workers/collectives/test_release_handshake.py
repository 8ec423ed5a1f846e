"""Ranks of different releases refuse each other at the rendezvous, before any message."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from types import ModuleType

import pytest

from service.settings import ROOT
from tests.migrations.releases import LATEST, RELEASE_0_4, RELEASE_0_5
from tests.unit.workers.collectives.test_collectives import LIMIT, members
from workers.collectives import links, rendezvous
from workers.common import release
from workers.common.errors import PeerLost, StepAborted
from workers.common.messages.reason import kind_of


def load_released(module, commit):
    command = ["git", "show", f"{commit}:{module.__name__.replace('.', '/')}.py"]
    released = ModuleType(module.__name__)
    exec(subprocess.check_output(command, cwd=ROOT), vars(released))  # noqa: S102
    return released


@pytest.mark.parametrize(
    ("commit", "side", "refused_rank"),
    [
        (LATEST, "run_server_handshake", 0),
        (LATEST, "run_client_handshake", 0),
        (RELEASE_0_5, "run_server_handshake", 0),
        (RELEASE_0_5, "run_client_handshake", 0),
        (RELEASE_0_4, "run_server_handshake", 0),
        (RELEASE_0_4, "run_client_handshake", 1),
    ],
)
@pytest.mark.system
def test_a_rank_refuses_a_peer_of_another_release(commit, side, refused_rank, monkeypatch):
    """The release runs one side. Rank 1 is the client, which checks first, unless its release has no check."""
    if commit != RELEASE_0_4:
        monkeypatch.setitem(sys.modules, release.__name__, load_released(release, commit))
    monkeypatch.setattr(rendezvous, side, getattr(load_released(links, commit), side))
    with members(2) as ranks, ThreadPoolExecutor() as pool, closing(links.AbortSignal()) as newer_plan:
        peer = ranks[refused_rank]
        own = ranks[1 - refused_rank]
        waiting = pool.submit(rendezvous.form_group, peer.plan, peer.rank, peer.listener, LIMIT, newer_plan)
        with pytest.raises(PeerLost) as refused:
            rendezvous.form_group(own.plan, own.rank, own.listener, LIMIT)
        newer_plan.set("a newer plan")
        assert isinstance(waiting.exception(), StepAborted), "the refused rank has formed no group"
    assert (refused.value.rank, kind_of(refused.value.why)) == (refused_rank, "peer_release_differs")
