"""Detection of the installed distribution: the full installation (`muster`) or the light client (`muster-client`)."""

from importlib.metadata import version

from api import VERSION
from workers.common import entry_points

IS_FULL = entry_points.FULL_CLI.file.exists()
"""Decided by Muster's own files, because a user's environment may contain MindSpore or Ray for other reasons."""


def describe_version() -> str:
    """Return the output of `muster --version`."""
    if not IS_FULL:
        return f"muster {VERSION} (light client)"
    libraries = ", ".join(f"{name} {version(name.lower())}" for name in ("MindSpore", "Ray"))
    return f"muster {VERSION} ({libraries})"


def require_full_installation(feature: str, alternative: str = "") -> None:
    """Raise ValueError in the light client. `alternative` is a remedy that works without the full installation."""
    if not IS_FULL:
        install = "run `pip install .` in a Muster checkout, with Python 3.11 or 3.12 on Linux"
        remedies = filter(None, (alternative, install))
        raise ValueError(f"{feature} needs the full installation, not the light client; {', or '.join(remedies)}")
