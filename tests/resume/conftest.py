import pytest

from tests.resume.harness import fork_servers


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    with fork_servers(tmp_path_factory.mktemp("servers")) as found:
        yield found
