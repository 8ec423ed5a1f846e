"""Names by which processes of release 0.2.0 reach this tree, after it was installed over theirs."""

import ast
import runpy
import subprocess
import sys

import pytest

from service.settings import ROOT

PROGRAMS = (
    "service/__main__.py",  # by the supervisor
    "service/cluster/node.py",
    "service/cluster/worker.py",  # by the raylet
    "api/finetune/isolation.py",  # by the API
    "workers/rank/fork_server.py",  # by hosts
    "workers/rank/rank_main.py",
    "workers/script/rank.py",
    "workers/text/render_process.py",  # by ranks
    "workers/compute/script/scheduler_main.py",
)
FORWARDED = {
    "workers/profiling/cost_profile.py": "workers/rank/profiling/cost_profile.py",  # by hosts
    "workers/pretrained/hub_client.py": "workers/weights/pretrained/hub_client.py",  # by ranks
}
IMPORTED = {
    "service/cluster/actors.py": {"RankHostActor", "clear", "marked", "encode_devices"},
    "service/tracking/writers.py": {"EventFiles", "MlflowRun"},
    "workers/rank/rank_main.py": {"run_and_exit"},
    "workers/rank/session.py": set(),
    "workers/script/rank.py": {"run_and_exit"},
    "workers/snapshot/nodes.py": {"Deleted"},
}
"""Modules that are imported on first use, preloaded by name or unpickled, with the names that are used."""
RUN_BY_OLD_RELEASES = (
    "programs/tiny",
    "programs/exported",
    "programs/patterns",
    "migrations/program",
    "migrations/script",
)


@pytest.mark.parametrize("path", [*PROGRAMS, *FORWARDED.values()])
def test_a_program_keeps_its_path(path):
    assert 'if __name__ == "__main__":' in (ROOT / path).read_text()


@pytest.mark.parametrize(("old", "new"), FORWARDED.items())
def test_a_moved_program_runs_under_its_old_path(old, new, monkeypatch):
    run_path = runpy.run_path
    started = []

    def record(path, run_name, **_):
        started.append((path, run_name))

    monkeypatch.setattr(runpy, "run_path", record)
    monkeypatch.setattr(runpy, "run_module", lambda name, **how: record(f"{ROOT / name.replace('.', '/')}.py", **how))
    run_path(str(ROOT / old), run_name="__main__")
    assert started == [(str(ROOT / new), "__main__")]


@pytest.mark.mindspore
def test_the_cost_profiler_answers_the_command_of_an_old_host():
    command = [sys.executable, "-P", "-m", "workers.profiling.cost_profile", "--of-work"]
    ended = subprocess.run(command, input=b"\x80", env={"PYTHONPATH": str(ROOT)}, capture_output=True, check=False)
    assert b"missing required field `job`" in ended.stdout


@pytest.mark.parametrize(("path", "names"), IMPORTED.items())
def test_a_module_keeps_its_names(path, names):
    nodes = ast.walk(ast.parse((ROOT / path).read_text()))
    assert names <= {node.name for node in nodes if isinstance(node, ast.FunctionDef | ast.ClassDef | ast.alias)}


@pytest.mark.parametrize("folder", RUN_BY_OLD_RELEASES)
def test_a_program_for_an_old_release_imports_no_internal_module(folder):
    nodes = [node for file in (ROOT / "tests" / folder).rglob("*.py") for node in ast.walk(ast.parse(file.read_text()))]
    modules = [node.module or "" for node in nodes if isinstance(node, ast.ImportFrom)]
    modules += [alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names]
    assert modules
    assert not {module.partition(".")[0] for module in modules} & {"api", "service", "workers"}
