"""User modules take precedence over Muster's packages of the same name."""

import subprocess
import sys
from pathlib import Path

import pytest

from service.settings import ROOT

PROGRAM = """
import multiprocessing
import tests
from api.rates import RATE
from utils import two
from workers.augment import shift
from workers.feed import Feed

def build(ctx):
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        assert pool.map(shift, [1]) == [2]
    return shift, Feed, RATE, tests.WHOSE, two
"""
ASIDE = """
import sys

def main():
    from pathlib import Path
    from workers.compute.loading.building import with_samples
    from workers.compute.loading.context import load
    from workers.program import Program
    build = load("program:build", Path(sys.argv[1]))
    assert [getattr(part, "__module__", part) for part in build(None)] == [
        "workers.augment", "workers.feed", 0.5, "the program's", "utils"]
    import mindspore.dataset as ds
    import numpy as np
    from muster_workers.data.feed import Feed
    assert Feed.__module__ == Feed.fetch.__module__ == "muster_workers.data.feed"
    given = with_samples(Program(None, list, ds.NumpySlicesDataset(np.arange(3), ["x"])))
    assert Feed(given.dataset, given, 0).fetch(np.array([2]), 0).arrays[0].tolist() == [2]
    from muster_workers.compute.blocks.reachable import is_user_module
    from muster_workers.compute.optimizers.eager.value_hasher import is_builtin
    shift = build(None)[0]
    assert is_user_module(shift.__module__) and not is_user_module(Feed.__module__)
    assert is_builtin(Feed) and not is_builtin(shift)
    print("all its own")

if __name__ == "__main__":
    main()
"""


TYPED = """
import tests
from muster import Context

def build(ctx: Context):
    pass
"""
LOADED = """
import sys
from pathlib import Path
from workers.compute.loading.context import load
from workers.program import Context
assert load("program:build", Path(sys.argv[1])).__annotations__ == {"ctx": Context}
"""


@pytest.mark.slow
def test_context_type_is_importable_despite_user_modules(tmp_path: Path) -> None:
    """Its own `tests` hide the checkout, where `muster` is."""
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests" / "__init__.py").write_text("")
    (tmp_path / "program.py").write_text(TYPED)
    command = [sys.executable, "-c", LOADED, str(tmp_path)]
    ended = subprocess.run(command, env={"PYTHONPATH": str(ROOT)}, cwd=tmp_path, capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr


@pytest.mark.mindspore
def test_user_modules_take_precedence_without_breaking_muster(tmp_path: Path) -> None:
    """Includes namespace packages, and the program's subprocesses."""
    files = {
        "program.py": PROGRAM,
        "api/rates.py": "RATE = 0.5",
        "tests/__init__.py": "WHOSE = 'the program\\'s'",
        "utils.py": "def two(): pass",
        "workers/augment.py": "def shift(x): return x + 1",
        "workers/feed.py": "class Feed: pass",
    }
    for name, text in files.items():
        (tmp_path / "code" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "code" / name).write_text(text)
    (tmp_path / "aside.py").write_text(ASIDE)
    command = [sys.executable, str(tmp_path / "aside.py"), str(tmp_path / "code")]
    ended = subprocess.run(
        command, env={"PYTHONPATH": str(ROOT), "GLOG_v": "3"}, capture_output=True, text=True, timeout=120
    )
    assert ended.stdout.endswith("all its own\n"), ended.stderr
