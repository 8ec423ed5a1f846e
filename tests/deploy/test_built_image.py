"""A build of the unmodified Dockerfile with Buildah, and the Compose services on the resulting file system.

Nothing is pulled from a registry. Debian 12 from debootstrap stands in for python:3.11-slim-bookworm, and differs:

- Python is Debian's 3.11.2 in /usr, with Debian's pip and compiled standard library, instead of the latest 3.11 in
  /usr/local. Packages go to dist-packages instead of site-packages.
- APT has only this machine's mirror, without the security and update suites. Documentation and locales are present.

Each container has its user, variables and named volumes from docker-compose.yml, Buildah's default capabilities, and
its own namespaces, but no cgroup. All share one network. This machine's PostgreSQL replaces the database container.
"""

import json
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from api.client import Client
from service.settings import read_token
from tests.deploy.buildah import BASE, IMAGE, Buildah, Project
from tests.deploy.image import compose
from tests.support.e2e.jobs import undisturbed
from tests.support.eventually import eventually
from tests.support.network import needs_root, switched
from tests.support.servers.postgres import running
from tests.support.service_fixture import DIGITS

pytestmark = [pytest.mark.endurance, pytest.mark.ray, pytest.mark.mindspore, pytest.mark.postgres, needs_root]
SERVICES = [name for name, spec in compose().items() if spec["image"] == "muster" and name != "configure"]
IMAGE_UID = 1000


@pytest.fixture(scope="module")
def buildah() -> Iterator[Buildah]:
    for program in ("buildah", "debootstrap"):
        assert shutil.which(program), f"{program} was not found; `make test-image` installs it"
    # Pytest would keep the gigabytes of its own temporary folders.
    with TemporaryDirectory(prefix="muster-image-", dir="/var/tmp") as folder:
        made = Buildah(Path(folder))
        made.import_base(made.bootstrap_debian())
        made.build_image()
        yield made


@contextmanager
def start_project(buildah: Buildah, folder: Path, isolation: str) -> Iterator[tuple[Project, Client]]:
    """Start the services like `docker compose up`, and wait until all nodes have joined."""
    with running() as postgres, switched(["configure", "prometheus", *SERVICES]) as addresses:
        postgres.execute("CREATE DATABASE muster")
        postgres.folder.chmod(0o755)
        project = Project(buildah, folder, postgres.folder, {"MUSTER_ISOLATION": isolation})
        project.configure()
        token = read_token(project.volumes["home"] / "home", "operator")
        with Client(f"http://{addresses['api']}:8080", token) as client:
            client._http.headers["Host"] = "127.0.0.1:8080"  # as through the published port

            def has_all_nodes() -> bool:
                project.check_running()
                return client.is_ready() and len(client.nodes()) == len(SERVICES) - 1

            try:
                for service in SERVICES:
                    project.up(service)
                eventually(has_all_nodes, 300)
                yield project, client
            finally:
                project.kill()


def test_image_runs_the_cli_as_an_unprivileged_user(buildah: Buildah) -> None:
    config = buildah.read_config()
    assert "submit" in buildah.run_image(argv=[*config["Entrypoint"], *config["Cmd"]])
    assert int(buildah.run_image(argv=["id", "-u"])) == IMAGE_UID


def test_image_has_readable_compiled_code_and_no_build_secrets(buildah: Buildah) -> None:
    script = "find /opt/muster ! -readable -o -writable; cat /etc/pip.conf /run/secrets/cert 2>/dev/null; true"
    assert buildah.run_image(argv=["sh", "-c", script]) == ""
    assert buildah.run_image(argv=["find", "/opt/muster/workers/rank", "-name", "fork_server.*.pyc"])


def test_image_has_the_kernels_but_not_their_compiler(buildah: Buildah) -> None:
    buildah.run_image(argv=["python", "-c", "from workers.kernels.library import load_library; load_library()"])
    assert (
        buildah.run_image("--user=root", argv=["find", "/", "-xdev", "-name", "zig", "-o", "-name", "ziglang*"]) == ""
    )


def test_the_npu_target_replaces_the_packages_of_its_base_and_keeps_its_variables(buildah: Buildah) -> None:
    """Debian, with the old protobuf and two of the variables of Ascend's image, stands in for it. It has no CANN."""
    base = buildah.create_container(BASE)
    folder = buildah.folder / "protobuf-3.20.0.dist-info"
    folder.mkdir()
    (folder / "METADATA").write_text("Metadata-Version: 2.1\nName: protobuf\nVersion: 3.20.0\n")
    (folder / "RECORD").write_text(f"{folder.name}/METADATA,,\n{folder.name}/RECORD,,\n")
    buildah.run("add", base, folder, f"/usr/local/lib/python3.11/dist-packages/{folder.name}")
    buildah.run("config", "--env=ASCEND_HOME_PATH=/usr/local/Ascend/cann", "--env=PYTHONPATH=/usr/local/Ascend:", base)
    buildah.run("commit", "--rm", base, f"{BASE}-cann")
    image = f"{IMAGE}-cann"
    buildah.build_image("--target=cann", f"--build-arg=CANN_IMAGE={BASE}-cann", tag=image)

    assert buildah.run_image(argv=["find", "/usr/local/lib", "-name", folder.name], image=image) == ""
    imports = "import absl, decorator, pathlib2, sympy, mindspore; from workers.kernels.library import load_library"
    script = f"python -c '{imports}; load_library()' && muster --version && id -un && echo $ASCEND_HOME_PATH"
    assert buildah.run_image(argv=["sh", "-c", script], image=image).split()[-2:] == [
        "muster",
        "/usr/local/Ascend/cann",
    ]


@pytest.mark.parametrize("isolation", ["auto", "off"])
def test_compose_services_train_to_the_hash_of_a_local_run(buildah: Buildah, tmp_path: Path, isolation: str) -> None:
    with start_project(buildah, tmp_path, isolation) as (project, client):
        users = {project.find_main_process(service).uids().effective for service in SERVICES}
        assert users == {0 if isolation == "auto" else IMAGE_UID}

        submit = ["submit", "examples/digits", "--set", "epochs=2", "--set", "ranks.max=2", "--json"]
        job = json.loads(project.execute("api", "muster", *submit))["id"]
        ended = client.wait(job, 600)
        assert ended["phase"] == "SUCCEEDED", ended["reason"]
        assert ended["result"]["weights_sha256"] == undisturbed(DIGITS, epochs=2)["weights_sha256"]

        assert "http://127.0.0.1:8080/" in project.execute("api", "muster", "open", "--print")
        project.execute("api", "muster", "backup", "/muster/backup.tar.gz")  # runs the image's pg_dump
        assert (project.volumes["home"] / "backup.tar.gz").stat().st_size

        # Each `docker compose up` configures again, and does so as root if the installation isolates teams.
        project.configure()
        token = project.execute("prometheus", "cat", "/muster/home/reader.token")
        assert token == read_token(project.volumes["home"] / "home", "reader")
        assert project.stop() == dict.fromkeys(SERVICES, 0)
