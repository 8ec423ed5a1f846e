"""Comparison of the programs of tests/programs/patterns, in any mode and layout, with plain MindSpore."""

import os
import pickle
import re
import subprocess
import sys
from dataclasses import dataclass, field

import numpy as np

from service.settings import ROOT
from tests.support.messages import pattern
from tests.support.ranks.forked import run_module

TOLERANCE = 2e-5
LAYOUTS = {
    "one rank": {},
    "two stages": {"stages": 2},
    "most stages": {"stages": 0},
    "interleaved": {"stages": 2, "schedule": "interleaved"},
    "ZeRO-1": {"optimizer": 2},
    "ZeRO-1 stages": {"stages": 2, "optimizer": 2},
}


@dataclass(frozen=True)
class Case:
    params: dict
    mode: str = "eager"
    layouts: tuple = ("one rank", "most stages")
    refusals: dict = field(default_factory=dict)
    """For each layout that may be refused, the acceptable error codes."""


def train_plainly(programs, folder):
    (folder / "given").write_bytes(pickle.dumps(programs))
    command = [sys.executable, "-m", "tests.numerics.programs.plain_training", "given", "found"]
    subprocess.run(command, cwd=folder, env=os.environ | {"PYTHONPATH": str(ROOT)}, check=True)
    return pickle.loads((folder / "found").read_bytes())


def simulate_layouts(cases, folder):
    (folder / "given").write_bytes(pickle.dumps(cases))
    run_module("tests.numerics.layouts.simulated_layouts", "given", "found", folder=folder)
    return pickle.loads((folder / "found").read_bytes())


def find_failures(cases, folder):
    """Return a line for each run that differs from plain MindSpore, or in any bit from its program's other runs."""
    programs = {str(case.params): case.params for case in cases}
    expected = dict(zip(programs, train_plainly([*programs.values()], folder), strict=True))
    given = [(case.params, case.mode, [LAYOUTS[name] for name in case.layouts]) for case in cases]
    failures = []
    firsts = {}
    for case, outcomes in zip(cases, simulate_layouts(given, folder), strict=True):
        for layout, found in zip(case.layouts, outcomes, strict=True):
            if isinstance(found, str):
                why = "" if any(re.search(pattern(code), found) for code in case.refusals.get(layout, ())) else found
            else:
                first = firsts.setdefault((str(case.params), case.mode.split(":")[0]), found)
                why = compare(found, expected[str(case.params)], TOLERANCE) or compare(found, first, 0)
            failures += [f"{case.params}, {case.mode}, {layout}: {why}"] if why else []
    return failures


def compare(found, expected, tolerance):
    if found.keys() != expected.keys():
        return f"the parameters {sorted(found.keys() ^ expected.keys())} are missing on one side"
    errors = {name: np.abs(found[name] - value).max() / max(1, np.abs(value).max()) for name, value in expected.items()}
    wrong = [name for name, error in errors.items() if not error <= tolerance]
    return f"{wrong[0]} is off by {errors[wrong[0]]:.2g}, with a tolerance of {tolerance}" if wrong else ""
