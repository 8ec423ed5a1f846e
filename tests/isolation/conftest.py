import pytest

from tests.isolation.installation import create_environment, public_folder


@pytest.fixture(scope="session")
def environment():
    with public_folder() as folder:
        yield create_environment(folder)
