"""Teams, their entitlements, and the scheduler's settings."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal

from workers.common.spec.model import Priority

DEFAULT_TEAM = "default"
"""The team that always exists. It owns the jobs of the shared user and operator tokens."""
Amounts = Mapping[str, float]
"""Resource amounts by Ray resource name: CPU, NPU, GPU, memory (bytes) or a custom name."""
Policy = Literal["elastic", "fifo"]


@dataclass(frozen=True, slots=True)
class Team:
    """A team's entitlement. Resources that `quota` or `limits` does not name are not counted."""

    name: str
    quota: Amounts = field(default_factory=dict)
    """Guaranteed resources. Other teams may borrow them while they are idle."""
    limits: Amounts = field(default_factory=dict)
    """Maximum resources, including borrowed ones."""
    weight: float = 1.0
    """Relative share of the capacity beyond the quotas."""
    max_priority: Priority = "urgent"


@dataclass(frozen=True, slots=True)
class SchedulerConfig:
    """The operator's scheduling settings."""

    policy: Policy = "elastic"
    min_runtime: float = 120.0
    """Seconds for which a job that resumed after a suspension trains before it can be suspended again."""
    half_life: float = 7 * 86400.0
    """Half-life of past usage in fair sharing, in seconds."""
    teams: Mapping[str, Team] = field(default_factory=dict)
