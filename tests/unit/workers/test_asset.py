"""The result of `ctx.asset` works both as a string and as a path."""

import copy
import pickle
from pathlib import Path

import pytest

from workers.asset import Asset
from workers.program import Context


@pytest.fixture
def asset(tmp_path: Path) -> Asset:
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "points.csv").write_text("1,2")
    return Context(1, {}, tmp_path).asset("data")


def test_asset_works_as_a_path(asset: Asset, tmp_path: Path) -> None:
    points = asset / "points.csv"
    with points.open() as file:
        assert file.read() == points.read_text() == "1,2"
    assert (points.name, points.parent, points.exists()) == ("points.csv", tmp_path / "data", True)
    assert isinstance(points, Path)
    assert points == Path(points) == tmp_path / "data" / "points.csv"
    assert points.relative_to(asset) == Path("points.csv")
    assert list(asset.iterdir()) == [points]


def test_asset_works_as_a_string(asset: Asset, tmp_path: Path) -> None:
    for given in (asset / "points.csv", copy.deepcopy(asset / "points.csv")):  # MindSpore copies its datasets
        assert isinstance(given, str)
        assert "".join(["", given]) == f"{tmp_path}/data/points.csv"


def test_asset_pickles_as_a_plain_path(asset: Asset) -> None:
    assert type(pickle.loads(pickle.dumps(asset))) is type(Path())
