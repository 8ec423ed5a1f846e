"""Ranks of different releases refuse each other at the rendezvous, before any message."""

import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from types import ModuleType

import pytest

from service.settings import ROOT
from tests.migrations.releases import LATEST
from tests.unit.workers.test_collectives import LIMIT, members
from workers.collectives import links, rendezvous
from workers.common.errors import PeerLost, StepAborted
from workers.common.messages.reason import kind_of


def load_released_links():
    command = ["git", "show", f"{LATEST}:workers/collectives/links.py"]
    released = ModuleType(links.__name__)
    exec(subprocess.check_output(command, cwd=ROOT), vars(released))  # noqa: S102
    return released


@pytest.mark.parametrize(("old_rank", "side"), [(0, "run_server_handshake"), (1, "run_client_handshake")])
def test_a_rank_refuses_a_peer_of_the_latest_release(old_rank, side, monkeypatch):
    monkeypatch.setattr(rendezvous, side, getattr(load_released_links(), side))
    with members(2) as ranks, ThreadPoolExecutor() as pool, closing(links.AbortSignal()) as newer_plan:
        old = ranks[old_rank]
        new = ranks[1 - old_rank]
        waiting = pool.submit(rendezvous.form_group, old.plan, old.rank, old.listener, LIMIT, newer_plan)
        with pytest.raises(PeerLost) as refused:
            rendezvous.form_group(new.plan, new.rank, new.listener, LIMIT)
        newer_plan.set("a newer plan")
        assert isinstance(waiting.exception(), StepAborted), "the old rank has formed no group"
    assert (refused.value.rank, kind_of(refused.value.why)) == (old_rank, "peer_release_differs")
