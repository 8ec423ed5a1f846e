"""The isolation options of `muster up`, `configure` and `join`."""

import os
import re
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, Any, Literal

import typer

from api.cli import parsers
from api.cli.shell import err
from api.connection import drop_none
from service.install.isolation import describe_isolation, list_isolation_warnings
from service.settings import Settings
from workers.common.spec.quantities import parse_memory_limit
from workers.isolation.config import Isolation


def _option(text: str, **settings: Any) -> Any:
    return typer.Option(help=text, rich_help_panel="Isolation", **settings)


@dataclass(frozen=True)
class IsolationFlags:
    """None keeps the stored value."""

    isolation: Annotated[
        Literal["teams", "off", "auto"] | None,
        _option("teams runs each team's code under its own uid, and needs root; auto is teams in a new installation"),
    ] = None
    team_account: Annotated[
        list[str] | None, _option("run a team as an existing account; repeatable; '' clears", metavar="TEAM=USER")
    ] = None
    share: Annotated[
        list[str] | None, _option("a path that jobs may use, such as datasets; repeatable; '' clears", metavar="PATH")
    ] = None
    landlock: Annotated[bool | None, _option("also use Landlock if the kernel has it (default: yes)")] = None
    cgroup: Annotated[
        str | None, _option("a delegated, empty cgroup v2 that enforces the limits; '' clears", metavar="DIR")
    ] = None
    rank_tasks: Annotated[
        int | None, _option(f"the most processes and threads of a rank (default: {Isolation.rank_tasks})", min=64)
    ] = None
    rank_scratch: Annotated[
        str | None,
        _option(f"the most scratch space of a rank (default: {Isolation.rank_scratch >> 30}GiB)", metavar="SIZE"),
    ] = None

    def apply(self, known: Isolation | None, *, is_new: bool = False) -> Isolation | None:
        """Return the settings with these options applied. Raises ValueError."""
        changes = self._parse()
        turns_on = self.isolation == "teams" or (self.isolation == "auto" and is_new)
        stays_on = known is not None and self.isolation != "off"
        if turns_on or stays_on:
            return replace(known or Isolation(), **changes)
        if changes:
            given = next(name for name, value in vars(self).items() if value is not None and name != "isolation")
            raise ValueError(f"--{given.replace('_', '-')} applies only with --isolation teams")
        return None

    def _parse(self) -> dict[str, Any]:
        cgroup = self.cgroup and os.path.abspath(self.cgroup)
        changes = drop_none(landlock=self.landlock, cgroup=cgroup, rank_tasks=self.rank_tasks)
        if self.team_account is not None:
            changes["accounts"] = dict(map(_parse_account, filter(None, self.team_account)))
        if self.share is not None:
            changes["shared"] = tuple(str(Path(path).expanduser().absolute()) for path in self.share if path)
        if self.rank_scratch is not None:
            changes["rank_scratch"] = parsers.parse_option(parse_memory_limit, "--rank-scratch", self.rank_scratch)
            if not changes["rank_scratch"]:
                raise ValueError(f"--rank-scratch {self.rank_scratch!r}: must be positive, such as 100GiB")
        return changes


def show_isolation(settings: Settings) -> None:
    """Print how this machine isolates teams, if it does."""
    if settings.node_isolation is not None:
        err.print(f"isolation: {describe_isolation(settings.node_isolation)}")
    for text in list_isolation_warnings(settings):
        err.print(f"warning: {text}")


def _parse_account(text: str) -> tuple[str, str]:
    match = re.fullmatch(r"([^\s=,]+)=([^\s=,]+)", text)
    if not match:
        raise ValueError(f"--team-account {text!r}: must be TEAM=USER, such as vision=svc-vision; repeat it per team")
    return match[1], match[2]
