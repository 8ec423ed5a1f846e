"""Searches for a program's generators, and snapshots of a script, leave the user's threads undisturbed."""

import builtins
import collections
import gc
import io
import pickle
import random
import sys
from contextlib import nullcontext
from types import ModuleType

import numpy as np
import pytest

from tests.programs.scripts.shapes.tuples import hold_unfinished_tuples
from workers.data.seeding import GeneratorMonitor
from workers.snapshot.graph import ObjectGraph
from workers.snapshot.streams import OpenStreams


@pytest.fixture
def thread_errors():
    errors = []
    stop = hold_unfinished_tuples(errors.append)
    yield errors
    stop()


def test_a_heap_scan_always_breaks_the_held_thread(thread_errors):
    gc.get_objects()
    assert [type(error) for error in thread_errors] == [SystemError]


def test_generators_are_found_beside_a_thread(thread_errors, monkeypatch):
    monitor = GeneratorMonitor()
    monitor.begin(nullcontext)
    library = ModuleType("augmentations")
    library.rng = np.random.default_rng(1)
    monkeypatch.setitem(sys.modules, "augmentations", library)
    kind = type("Samples", (), {"__module__": "program", "rng": random.Random(2)})
    namespace = {"options": {"rng": np.random.RandomState(3)}, "samples": kind(), "seeded": np.random.rand}
    exec("def transform(): import augmentations", namespace)
    assert len(monitor.states(namespace["transform"])) == 3
    assert thread_errors == []


@pytest.mark.parametrize("collect", [list, tuple, set, collections.deque, lambda items: dict(enumerate(items))])
def test_the_first_generators_of_a_long_container_are_found(collect):
    assert len(GeneratorMonitor().states(collect(map(random.Random, range(5000))))) == 64


@pytest.mark.parametrize(
    ("container", "add"),
    [
        ({0: 0}, dict.setdefault),
        ([0], list.append),
        ({0}, set.add),
        (collections.deque([0], 3), collections.deque.append),
    ],
)
def test_a_restore_never_empties_a_container(container, add):
    restarted = container.copy()
    graph = ObjectGraph({"root": container})
    add(container, 1)
    apply = ObjectGraph({"root": restarted}).prepare(graph.capture().data)
    seen = set()
    sys.setprofile(lambda *_: seen.add(0 in restarted))
    try:
        apply()
    finally:
        sys.setprofile(None)
    assert (restarted, seen) == (container, {True})


def test_the_recording_open_behaves_like_the_built_in(tmp_path, monkeypatch):
    for module in (builtins, io):
        monkeypatch.setattr(module, "open", open)
    streams = OpenStreams()
    streams.install()
    assert pickle.loads(pickle.dumps(open)) is open
    stream = type("Reader", (), {"opener": open})().opener(tmp_path / "log", "w")
    with stream, (tmp_path / "other").open("wb") as other:
        assert set(streams.list_recorded()) == {stream, other}
        stream.write("text")
    assert (streams.list_recorded(), sys.getrefcount(stream)) == ([], 2)
