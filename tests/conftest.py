"""Shared pytest configuration: a lazily started PostgreSQL server per session, and the order of test files."""

import gc
import os
from collections.abc import Iterator

import pytest

from service.proxies import bypass_proxies
from tests.postgres import Postgres, running

# The tests themselves ask servers on loopback, also where people sit behind a proxy.
os.environ.update(bypass_proxies(os.environ))

LONGEST = (
    "service",
    "hard",
    "hang",
    "apart",
    "upgrade",
    "programs",
    "scaling",
    "drill",
    "traceless",
    "regroup",
    "layouts",
    "page",
)
"""Files that take minutes, the longest first: none may begin when the other workers are done."""


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Exclude imported modules from garbage collection, which would otherwise traverse them again and again."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Begin with the files that need a Muster, which then goes down; of those and of the others, with the longest."""
    places = {f"test_{name}": place for place, name in enumerate(LONGEST)}
    items.sort(key=lambda item: (item.path.parent.name != "e2e", places.get(item.path.stem, len(places))))


@pytest.fixture(scope="session", autouse=True)
def _private_data_cache(tmp_path_factory):
    os.environ["MUSTER_DATA_CACHE"] = str(tmp_path_factory.mktemp("data-cache"))


@pytest.fixture(scope="session")
def postgres() -> Iterator[Postgres]:
    """A PostgreSQL server of the tests' own."""
    with running() as server:
        yield server


@pytest.fixture(params=["sqlite", pytest.param("postgres", marks=pytest.mark.postgres)])
def database(request: pytest.FixtureRequest) -> str | None:
    """The address of an empty PostgreSQL database; None: SQLite files."""
    return None if request.param == "sqlite" else request.getfixturevalue("postgres").fresh()
