"""The table of frozen paths: it is complete, code uses it, and it keeps what released versions use."""

import ast
import io
import pickle
import re
import runpy
import subprocess
import sys
from functools import cache
from itertools import pairwise

import pytest

from service.settings import ROOT
from tests.migrations.releases import LATEST, RELEASE_0_2, RELEASE_0_3, RELEASE_0_4, RELEASE_0_5
from workers.common import entry_points
from workers.common.entry_points import FORWARDERS, EntryPoint
from workers.common.release import RELEASE
from workers.compute.internals.selftest import FEATURES

PACKAGES = ("api", "service", "workers")
MAIN_GUARD = 'if __name__ == "__main__":'
ADDED_SINCE_LATEST = {"workers/script/fast_forward/spare_main.py"}
"""The table's paths that the latest release lacks. A moved module does not belong here."""
LOST_BEFORE_THE_TABLE = {"workers/conformance/reference/__main__.py"}
"""Release 0.4.0 removed it. A rank of 0.3.0 that starts it skips its conformance check."""
OTHER_MODULES = {
    "api/cli/full/launch_record.py": {"parameters['script']"},
    "api/cli/jobs.py": {"script"},
    "api/doctor/processes.py": {"*argv"},
    "service/install/supervisor.py": {"'ray.scripts.scripts'"},
    "workers/compute/script/running.py": {"*argv[2:]"},
    "workers/host/interpreters.py": {"'pip'"},
    "workers/host/packages/pip_config.py": {"'uv'"},
    "workers/kernels/build.py": {"'ziglang'"},
    "workers/rank/fork_server.py": {"self._kind.entry"},
}
"""What else may follow `-m`: a user's script, another project's program, or a name that came from the table."""
UNCHECKED = (
    entry_points.__file__.removeprefix(f"{ROOT}/"),
    *(each.path for each in FORWARDERS),
    "workers/recipes/",  # each job has its own copy
)
RUN_BY_OLD_RELEASES = (
    "programs/tiny",
    "programs/exported",
    "programs/patterns",
    "migrations/program",
    "migrations/script",
)


def list_entries():
    groups = [[value] if isinstance(value, EntryPoint) else value for value in vars(entry_points).values()]
    groups = [group for group in groups if isinstance(group, list | tuple | dict)]
    return [each for group in groups for each in group if isinstance(each, EntryPoint)]


ENTRIES = list_entries()
PATHS = {each.path for each in ENTRIES}


def git(*arguments):
    return subprocess.check_output(["git", *arguments], cwd=ROOT, text=True).splitlines()


@cache
def read_sources():
    files = [file for package in PACKAGES for file in (ROOT / package).rglob("*.py")]
    return {str(file.relative_to(ROOT)): file.read_text("utf-8") for file in files}


def list_bound_names(source):
    nodes = list(ast.walk(ast.parse(source)))
    names = {node.name for node in nodes if isinstance(node, ast.FunctionDef | ast.ClassDef | ast.alias)}
    return names | {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}


@pytest.mark.parametrize("entry", ENTRIES, ids=lambda entry: entry.path)
def test_a_module_keeps_its_path_and_names(entry):
    assert set(entry.names.split()) <= list_bound_names(entry.file.read_text("utf-8"))


def test_the_table_has_every_program():
    programs = {name for name, source in read_sources().items() if MAIN_GUARD in source}
    assert len(programs) > 20
    assert programs - PATHS == set()


@pytest.mark.parametrize("commit", [RELEASE_0_2, RELEASE_0_3, RELEASE_0_4, RELEASE_0_5, LATEST])
def test_the_programs_of_a_release_still_run(commit):
    released = {line.partition(":")[2] for line in git("grep", "-lF", MAIN_GUARD, commit, "--", *PACKAGES)}
    runnable = {each.path for each in ENTRIES if each in FORWARDERS or MAIN_GUARD in each.file.read_text("utf-8")}
    assert len(released) >= 15
    assert released - runnable <= LOST_BEFORE_THE_TABLE


def test_the_table_has_the_paths_of_the_latest_release():
    """It fails if a module moves and its entry follows it."""
    assert PATHS - set(git("ls-tree", "-r", "--name-only", LATEST)) == ADDED_SINCE_LATEST


def is_own_module(text):
    """Return whether a string is the dotted name or the path of a module or package below the top level."""
    if not re.fullmatch(rf"({'|'.join(PACKAGES)})([./]\w+)+", text):
        return False
    path = ROOT / text.removesuffix(".py").replace(".", "/")
    return path.with_suffix(".py").exists() or (path / "__init__.py").exists()


def find_unlisted_programs(words):
    """Yield the words of a command line that select a program without the table."""
    yield from (word for option, word in pairwise(words) if option == "'-m'" and not word.endswith(".module"))
    if words[:1] == ["sys.executable"]:
        yield from (word for word in words if re.search(r"__file__\)?$|\.py'\)?$", word))


def find_bypasses(source):
    """Yield the expressions that name a module of Muster, or start one, without the table."""
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.List(elts=words):
                yield from find_unlisted_programs([*map(ast.unparse, words)])
            case ast.Constant(value=str(text)):
                if is_own_module(text) or re.match(rf"(-\w )*-m ({'|'.join(PACKAGES)})\b", text):
                    yield repr(text)
            case ast.JoinedStr():
                start = rf"f.(\{{(__package__|__name__|[\w.]+\.__module__)\}}|({'|'.join(PACKAGES)}))\.[\w.{{}}]+.$"
                if re.match(start, text := ast.unparse(node)):
                    yield text
            case ast.BinOp(op=ast.Div()) | ast.Call(func=ast.Attribute(attr="with_name")):
                if re.match(r"(Path\([\w.]*__file__\)|ROOT\b|FOLDER\b).*\.py'\)?$", text := ast.unparse(node)):
                    yield text


@pytest.mark.parametrize(
    ("source", "count"),
    [
        ("[python, '-m', 'service']", 1),
        ("[python, '-m', __name__]", 1),
        ("[sys.executable, enter.__file__]", 1),
        ("[python, Path(__file__).with_name('child.py')]", 1),
        ("ROOT / 'workers' / 'local.py'", 1),
        ("Kind('workers.script.rank')", 1),
        ("word.replace(script, '-P -m service.cluster.worker')", 1),
        ("sys.modules.get(f'{__package__}.pipeline')", 1),
        ("f'workers.compute.{module}'", 1),
        ("f'{hook.__module__}.{hook.__name__}'", 1),
        ("[python, '-m', entry_points.SERVICE.module], entry_points.HUB_CLIENT.file, 'api.token'", 0),
    ],
)
def test_bypasses_of_the_table_are_found(source, count):
    assert len([*find_bypasses(source)]) == count


@pytest.mark.slow
def test_code_names_and_starts_modules_only_through_the_table():
    found = {name: {*find_bypasses(text)} for name, text in read_sources().items() if not name.startswith(UNCHECKED)}
    assert {name: words for name, words in found.items() if words} == OTHER_MODULES


def test_the_probes_of_the_internals_check_exist():
    """The check imports them by name, so that a module that cannot be imported hides no other."""
    probes = [call.split()[0].split(":") for feature in FEATURES for call in feature.probes.values()]
    assert len(probes) > 10
    for module, function in probes:
        assert function in list_bound_names(read_sources()[f"{module.replace('.', '/')}.py"])


def list_pickled_names(item):
    """Return the modules and names of Muster that a node needs to load what Ray sends."""
    from ray import cloudpickle

    found = set()

    class Unpickler(pickle.Unpickler):
        def find_class(self, module, name):
            found.update((module, part) for part in name.split("."))
            if name == "subimport":  # a module that a function has among its globals
                return lambda imported: found.add((imported, "")) or __import__(imported)
            return super().find_class(module, name)

    Unpickler(io.BytesIO(cloudpickle.dumps(item))).load()
    return {(module, name) for module, name in found if module.partition(".")[0] in PACKAGES}


@pytest.mark.slow
def test_ray_pickles_only_names_of_the_table():
    import ray
    from ray.remote_function import RemoteFunction

    from service.cluster import actors, inspection

    modules = (actors, inspection)
    owners = {name for name, source in read_sources().items() if "@ray.remote" in source}
    assert owners == {str(each.__file__).removeprefix(f"{ROOT}/") for each in modules}
    sent = [each._function for module in modules for each in vars(module).values() if isinstance(each, RemoteFunction)]
    sent.append(ray.remote(actors.RankHostActor).__ray_metadata__.modified_class)
    found = {name for each in sent for name in list_pickled_names(each)}
    assert len(found) > 4
    assert found <= {(each.module, name) for each in entry_points.PICKLED_BY_RAY for name in each.names.split()}


@pytest.mark.slow
def test_only_a_release_before_0_5_may_lack_the_release_file(monkeypatch):
    from service.cluster import actors

    read_release = actors.read_release._function
    assert read_release() == RELEASE
    monkeypatch.setattr(actors, "RELEASE_PATH", "workers/common/moved.py")
    with pytest.raises(FileNotFoundError):
        read_release()
    monkeypatch.delattr(actors, "read_release")
    assert read_release() == ""


@pytest.mark.parametrize(("old", "new"), FORWARDERS.items())
def test_a_moved_program_runs_under_its_old_path(old, new, monkeypatch):
    run_path = runpy.run_path
    started = []

    def record(path, run_name, **_):
        started.append((path, run_name))

    monkeypatch.setattr(runpy, "run_path", record)
    monkeypatch.setattr(runpy, "run_module", lambda name, **how: record(f"{ROOT / name.replace('.', '/')}.py", **how))
    run_path(str(old.file), run_name="__main__")
    assert started == [(str(new.file), "__main__")]


@pytest.mark.mindspore
def test_the_cost_profiler_answers_the_command_of_an_old_host():
    command = [sys.executable, "-P", "-m", "workers.profiling.cost_profile", "--of-work"]
    ended = subprocess.run(command, input=b"\x80", env={"PYTHONPATH": str(ROOT)}, capture_output=True, check=False)
    assert b"missing required field `job`" in ended.stdout


@pytest.mark.parametrize("folder", RUN_BY_OLD_RELEASES)
def test_a_program_for_an_old_release_imports_no_internal_module(folder):
    nodes = [node for file in (ROOT / "tests" / folder).rglob("*.py") for node in ast.walk(ast.parse(file.read_text()))]
    modules = [node.module or "" for node in nodes if isinstance(node, ast.ImportFrom)]
    modules += [alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names]
    assert modules
    assert not {module.partition(".")[0] for module in modules} & {"api", "service", "workers"}
