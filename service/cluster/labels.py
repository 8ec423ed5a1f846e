"""Detection of a node's device types and numeric classes, which it publishes as Ray node labels."""

import hashlib
import json
import os
import re
from collections.abc import Mapping
from importlib import metadata

from service.labels import GROUP_LABEL, ISOLATION_KEY, MAX_LENGTH, NAME, RAY_PREFIX, TYPE_KEYS
from workers.compute.device.cpu import cpu_model, numeric_cpu
from workers.host.environment import environment
from workers.host.telemetry import discover_accelerators
from workers.isolation.config import read_node_isolation

PACKAGES = ("mindspore", "numpy")


def detect_labels() -> dict[str, str]:
    """Return this node's `cpu-type` and `cpu-class`, likewise for each kind of accelerator, and its worker group."""
    accelerators = {kind: info.numeric_class for kind, info in discover_accelerators().items()}
    cpu = numeric_cpu(environment(os.environ, {}, mark=""))
    labels = build_labels(cpu, accelerators, {name: _read_version(name) for name in PACKAGES})
    if read_node_isolation():
        labels[ISOLATION_KEY] = "teams"
    group = os.environ.get("RAY_NODE_TYPE_NAME", "")  # set by Ray's autoscaler and by KubeRay
    return labels | ({GROUP_LABEL: group} if re.fullmatch(NAME, group) else {})


def build_labels(
    cpu: Mapping[str, str], accelerators: Mapping[str, Mapping[str, str]], packages: Mapping[str, str]
) -> dict[str, str]:
    """Return the Ray labels for the numeric class entries of the CPU, of each kind of accelerator, and of packages.

    A class is HARDWARE.SOFTWARE, because the packages do not matter to a job with its own Python environment.
    Jobs store their class, so the digests must not change between releases.
    """
    software = _digest(packages)[:8]
    labels = {"cpu-type": _encode_type(cpu_model(cpu)), "cpu-class": f"{_digest(cpu)[:16]}.{software}"}
    for kind, entries in accelerators.items():
        labels[f"{kind}-type"] = _encode_type(entries["device"])
        # An accelerator's rank reports the CPU's entries too, except for those that the accelerator replaces.
        labels[f"{kind}-class"] = f"{_digest({**cpu, **entries})[:16]}.{software}"
    return labels


def decode_labels(ray_labels: Mapping[str, str]) -> dict[str, str]:
    """Return a node's labels without Ray's own, and with readable device types."""
    return {
        key: value.replace("_", " ") if key in TYPE_KEYS else value
        for key, value in sorted(ray_labels.items())
        if not key.startswith(RAY_PREFIX)
    }


def _encode_type(model: str) -> str:
    """Fit a model name into Ray's label syntax, which allows neither spaces nor trademark signs."""
    words = re.findall(r"[a-zA-Z0-9.-]+", re.sub(r"\((R|TM)\)", " ", model, flags=re.IGNORECASE))
    return "_".join(words)[:MAX_LENGTH].strip("_.-") or "unknown"


def _digest(entries: Mapping[str, str]) -> str:
    return hashlib.sha256(json.dumps(dict(entries), sort_keys=True).encode()).hexdigest()


def _read_version(package: str) -> str:
    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:  # jobs on such a node bring their own environment
        return ""
