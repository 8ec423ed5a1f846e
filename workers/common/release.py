"""The release of this installation. Only ranks of one release share a process group.

The controller runs this file on its own to read a node's release, so it imports only the standard library.

A controller of 0.4.0 does not compare releases, so ranks add theirs to the probe's digests when it leads. It then
rejects a joining rank of another release without interrupting training. A job with `determinism: relaxed` in blocks or
eager mode compares no digest, so its ranks refuse each other only at the rendezvous.
"""

import re
from typing import Final

RELEASE: Final = "0.7.0"
"""The project's version, as in pyproject.toml."""
UNREPORTED_RELEASE: Final = "<=0.4.0"
"""Stands for all releases whose hosts report none. Their ranks were written to train with each other."""
PROBE_MARK: Final = " on Muster "


def parse_release(release: str) -> tuple[int, ...]:
    """Return a key that orders releases, oldest first. A pre-release counts as its release, and "" precedes all."""
    return tuple(map(int, re.findall(r"\d+", release)[:3]))


def mark_release(probe: dict[str, str]) -> dict[str, str]:
    """Return probe digests that a controller of 0.4.0 or earlier finds different from those of any other release."""
    return {name: f"{digest}{PROBE_MARK}{RELEASE}" for name, digest in probe.items()}


def unmark_release(digest: str) -> str:
    """Return a probe digest without the mark of any release."""
    return digest.partition(PROBE_MARK)[0]
