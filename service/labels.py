"""Node labels that operators set with `--label KEY=VALUE`, for a job's `placement.labels`.

Labels belong to one machine, so they reach its Ray node through an environment variable, not the shared settings.
"""

import re
from collections.abc import Iterable, Mapping

VARIABLE = "MUSTER_NODE_LABELS"
"""The environment variable that holds a node's labels, as KEY=VALUE pairs separated by commas."""
RAY_PREFIX = "ray.io/"
TYPE_KEYS = ("cpu-type", "npu-type", "gpu-type")
CLASS_KEYS = ("cpu-class", "npu-class", "gpu-class")
ISOLATION_KEY = "muster/isolation"
"""The label of a node that isolates teams."""
GROUP_LABEL = "worker-group"
"""The node label that names the group of a node that the autoscaler started."""
MAX_LENGTH = 63
NAME = rf"[a-zA-Z0-9]([a-zA-Z0-9_.-]{{0,{MAX_LENGTH - 2}}}[a-zA-Z0-9])?"
"""The syntax of label names and values in Ray and Kubernetes."""
SYNTAX = f"1 to {MAX_LENGTH} letters, digits, '-', '_' or '.', with a letter or digit at both ends"


def parse_labels(items: Iterable[str], source: str = "--label") -> dict[str, str]:
    """Parse KEY=VALUE pairs, also within comma-separated lists. Raise ValueError if one is invalid."""
    labels: dict[str, str] = {}
    for pair in filter(None, (pair.strip() for item in items for pair in item.split(","))):
        if problem := _find_problem(pair, labels):
            raise ValueError(f"{source} {pair!r}: {problem}")
        key, _, value = pair.partition("=")
        labels[key] = value
    return labels


def format_labels(labels: Mapping[str, str]) -> str:
    """Return the labels in the format of VARIABLE and of `ray start --labels`."""
    return ",".join(f"{key}={value}" for key, value in labels.items())


def _find_problem(pair: str, earlier: Mapping[str, str]) -> str | None:
    key, separator, value = pair.partition("=")
    if not separator:
        return "must be KEY=VALUE, such as zone=a"
    if key in (*TYPE_KEYS, *CLASS_KEYS, ISOLATION_KEY) or key.startswith(RAY_PREFIX):
        return f"the key {key} is reserved for detected properties; choose another"
    if not re.fullmatch(f"({NAME}/)?{NAME}", key) or ".." in key.rpartition("/")[0]:
        return f"the key must be {SYNTAX}"
    if not re.fullmatch(NAME, value):
        return f"the value must be {SYNTAX}"
    if earlier.get(key, value) != value:
        return f"{key} is already {earlier[key]}; give each key one value"
    return None
