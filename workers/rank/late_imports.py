"""The check that keeps a starting rank from importing another release's executor after an upgrade in place.

A rank imports the block executor and the support for elastic scripts only if its job needs them. They depend on too
many loaded modules to work with those of another release, and the rank would report the ImportError as the user's.

A rank of 0.6.0 imports this module from the new files, so it may use only names and message codes of that release.
It cannot share a reader with the task `read_release`, which also runs on nodes of releases that would lack the reader.
"""

import runpy

from workers.common.entry_points import RELEASE_FILE
from workers.common.errors import UnfitNode
from workers.common.messages.reason import Reason
from workers.common.release import RELEASE


def require_same_release() -> None:
    """Raise UnfitNode, after which the controller starts a new rank, if an upgrade has replaced this rank's files."""
    installed = runpy.run_path(str(RELEASE_FILE.file))["RELEASE"]
    if installed != RELEASE:
        raise UnfitNode(Reason.of("launch_mixes_releases", releases=f"{RELEASE}, {installed}"))
