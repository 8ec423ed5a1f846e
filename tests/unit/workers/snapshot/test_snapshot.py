"""Delta snapshots of Python objects, and rollback of written files."""

import os

import pytest

from workers.snapshot import files
from workers.snapshot.files import FileTracker
from workers.snapshot.graph import ObjectGraph

IMPORTS = "import argparse, collections, dataclasses, datetime, functools, io, itertools, random, re, numpy as np\n"


def start(setup, step):
    """Return a script's step function and its graph, as a new process would build them."""
    namespace = {"__name__": "script"}
    exec(compile(f"{IMPORTS}{setup}\ndef step():\n    {step}", "/project/train.py", "exec"), namespace)  # noqa: S102
    return namespace["step"], ObjectGraph({"step": namespace["step"]})


@pytest.mark.parametrize(
    ("setup", "step"),
    [
        ("", "global n; n = globals().get('n', 0) + 1; return n"),
        ("a = []; b = {'alias': a}", "a.append(1); return len(b['alias'])"),
        ("a = [[], [0]]", "a.reverse(); a[0].append(a[1]); return len(a[1]), a[0][-1] is a[1]"),
        ("a = np.zeros(4); view = a[::2]", "view[:] += 1; return a.tolist()"),
        ("a = collections.Counter()", "a['x'] += 1; return a"),
        ("a = collections.defaultdict(lambda: [])", "a[0].append(1); return a[0]"),
        ("a = set()", "a.add(len(a)); return a"),
        ("a = argparse.Namespace(n=0, at=datetime.date.min, r=re.compile('x'))", "a.n += 1; return a.n"),
        ("class A: __slots__ = ('n',)\na = A()", "a.n = getattr(a, 'n', 0) + 1; return a.n"),
        ("@dataclasses.dataclass\nclass A: n: int\na = [A(0)]", "a.append(A(a[-1].n + 1)); return repr(a)"),
        ("A = collections.namedtuple('A', 'n'); a = [A(0)]", "a.append(A(len(a))); return a"),
        ("def f(seen=[]): seen.append(1); return seen", "return f()"),
        ("f = functools.partial(lambda a: a.append(1) or a, [])", "return f()"),
        ("data = np.broadcast_to(0.0, 1 << 40); a = []", "a.append(data[0]); return a"),
        ("f = random.Random(1).random", "return f()"),
        ("f = np.random.default_rng(1).random", "return f()"),
        ("f = np.random.RandomState(1).randn", "return f()"),
    ],
)
def test_restored_script_continues_like_the_original(setup, step):
    original, graph = start(setup, step)
    for _ in range(3):
        original()
    delta = graph.capture()
    assert delta.unrestorable == ()
    restarted, other = start(setup, step)
    other.prepare(delta.data)()
    assert restarted() == original() != start(setup, step)[0]()


@pytest.mark.parametrize(
    ("setup", "step"),
    [
        ("a = (n for n in range(9))", "next(a)"),
        ("a = itertools.count()", "next(a)"),
        ("a = iter([1, 2])", "next(a)"),
        ("a = io.StringIO()", "a.write('x')"),
        ("a = []", "a.append(lambda: 1)"),
    ],
)
def test_unrestorable_state_is_named(setup, step):
    original, graph = start(setup, step)
    original()
    assert graph.capture().unrestorable == ("script.a",)


def track(folder):
    (folder / "job/files").mkdir(parents=True, exist_ok=True)
    tracker = FileTracker(folder / "job/files", folder / "job/resume", 0)
    tracker.call = 0
    return tracker


def append(tracker, path, text):
    tracker.observe_event("open", (path, "a", os.O_WRONLY | os.O_APPEND))
    with path.open("a") as file:
        file.write(text)


def test_files_outside_the_working_directory_are_not_rolled_back(tmp_path):
    tracker = track(tmp_path)
    paths = [tmp_path / "job/files/日志.txt", tmp_path / "shared.txt"]
    for path in paths:
        append(tracker, path, "1")
    versions = tracker.capture([], is_permanent=False)
    for path in paths:
        append(tracker, path, "2")
    restarted = track(tmp_path)
    restarted.restore(versions, [])
    assert [path.read_text() for path in paths] == ["1", "12"]
    for path in paths:
        restarted.observe_event("open", (path, "r", os.O_RDONLY))
    assert restarted.stale_read == str(paths[1])


def test_changed_file_without_a_retained_version_is_reported(tmp_path, monkeypatch):
    monkeypatch.setattr(files, "MAX_COPY_BYTES", 1)
    tracker = track(tmp_path)
    path = tmp_path / "job/files/large"
    append(tracker, path, "12")
    versions = tracker.capture([], is_permanent=False)
    assert track(tmp_path).find_lost(versions) == ""
    append(tracker, path, "3")
    assert track(tmp_path).find_lost(versions) == "large"


def test_old_versions_are_pruned_except_those_of_completed_calls(tmp_path):
    tracker = track(tmp_path)
    snapshots = []
    for step in range(6):
        append(tracker, tmp_path / "job/files/log", "x")
        snapshots.append(tracker.capture([], is_permanent=step == 0))
    assert [tracker.find_lost(versions) for versions in snapshots] == ["", "log", "log", "", "", ""]
