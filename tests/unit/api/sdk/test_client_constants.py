"""The light client's copies of service constants, and its build configuration, match their sources."""

import re
import sys
import tomllib
from fnmatch import fnmatch
from typing import Literal, get_args, get_origin, is_typeddict

import typer

from api import client
from api.cli import render, scheduling
from api.cli.__main__ import ALTERNATIVES, app
from api.responses import TERMINAL_PHASES, Phase
from service.control.lifecycle.goodput import JOINING, STALL
from service.control.state import job
from service.planning.devices import devices
from service.planning.parallel_config import RECOMPUTE
from service.planning.plan import SEARCHES
from service.settings import ROOT
from workers.common.jobfolder.aliases import LAYOUT_FIELDS
from workers.common.spec.model import PRIORITIES, Layout

FULL, LIGHT = (tomllib.loads((ROOT / name).read_text()) for name in ("pyproject.toml", "client/pyproject.toml"))


def test_constants_match_the_service():
    assert (set(get_args(Phase)), TERMINAL_PHASES) == (set(job.Phase), job.TERMINAL)
    assert (*STALL, *JOINING) == render.REGROUP_PHASES
    assert tuple(Layout.model_fields) == LAYOUT_FIELDS
    assert get_args(get_args(get_args(scheduling.Priority)[0])[0]) == PRIORITIES


def test_plan_help_lists_every_choice():
    helps = {item.name: item.help for item in typer.main.get_command(app).commands["plan"].params}
    for option, choices in (("device", devices()), ("search", SEARCHES), ("recompute", RECOMPUTE)):
        assert set(choices) <= set(re.split("[ ,;]+", helps[option]))


def test_every_command_of_the_full_installation_has_a_placeholder():
    names = {item.name for item in app.registered_commands if item.callback.__module__.startswith("api.cli.full.")}
    assert names == ALTERNATIVES.keys()


def test_the_client_depends_only_on_libraries_of_the_full_installation():
    names = {re.match(r"[\w-]+", item)[0] for item in LIGHT["project"]["dependencies"]}
    assert names < set(FULL["project"]["dependencies"])


def test_ruff_targets_python_3_10_in_every_client_module():
    patterns = []
    for pattern in FULL["tool"]["ruff"]["per-file-target-version"]:
        start, names, end = re.fullmatch(r"([^{]*)\{?([^}]*)\}?(.*)", pattern).groups()
        patterns += [f"{start}{name}{end}" for name in names.split(",")]
    selected = LIGHT["tool"]["hatch"]["build"]["targets"]["wheel"]["hooks"]["custom"]["modules"]
    modules = [path.relative_to(ROOT).as_posix() for pattern in selected for path in ROOT.glob(pattern)]
    assert "api/client.py" in modules
    assert [name for name in modules if not any(fnmatch(name, pattern) for pattern in patterns)] == []


def test_the_sdk_exports_the_types_of_every_mixin():
    modules = [sys.modules[base.__module__] for base in client.Client.__mro__ if base.__module__.startswith("api.sdk.")]
    public = [(name, item) for module in modules for name, item in vars(module).items() if not name.startswith("_")]
    types = [(name, item) for name, item in public if is_typeddict(item) or get_origin(item) is Literal]
    assert types
    assert [name for name, item in types if name not in client.__all__ or getattr(client, name) != item] == []
