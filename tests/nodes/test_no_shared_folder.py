"""A cluster with PostgreSQL and S3, in which no two machines share a folder, not even the control plane's."""

import secrets
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest

from api.client import Client
from service.install.secret_files import KEY, RAY_TOKEN, REQUIRED, ROLE_TOKENS
from service.settings import service_mark
from tests.nodes.isolated import IsolatedMachines
from tests.support.e2e.jobs import lived, undisturbed, wait_ranks, wait_step
from tests.support.eventually import eventually
from tests.support.machines import HEAD
from tests.support.network import BLOCK, needs_root, switched
from tests.support.servers import postgres
from tests.support.servers.s3_server import run_moto, run_seaweedfs
from tests.support.service_fixture import TINY, Muster

pytestmark = [pytest.mark.ray, pytest.mark.mindspore, pytest.mark.slow, pytest.mark.cluster, needs_root]
CONTROL = {"control-1": ("node", "controller", "api"), "control-2": ("node", "controller", "api")}
OLD = ("old-1", "old-2")
NEW = ("new-1", "new-2")
LENGTH = {"epochs": None, "steps": 150}
PORT = 8080


@dataclass(frozen=True)
class Cluster:
    """The machines, and the control plane's credentials by name."""

    machines: IsolatedMachines
    credentials: dict[str, str]

    def url(self, control: str) -> str:
        return f"http://{self.machines.addresses[control]}:{PORT}"

    def connect(self, control: str) -> Client:
        return Client(self.url(control), self.credentials["operator.token"])

    def join(self, name: str, control: str, token: str) -> None:
        """Start a node, with the token on the command line of the first machine and in the environment of others."""
        options, variables = (("--token", token), {}) if name.endswith("1") else ((), {"MUSTER_JOIN_TOKEN": token})
        machines = self.machines
        machines.running[name] = machines.launch(name, "join", self.url(control), "--cpus", "1", *options, **variables)
        self.wait_node(name, control)

    def wait_node(self, name: str, control: str) -> None:
        """Wait until a machine's Ray node is alive. Concurrent starts on two cores would exceed Ray's timeouts."""

        def is_alive() -> bool:
            assert self.machines.running[name].poll() is None, self.machines.read_log(name)
            return client.is_ready() and any(row["is_alive"] and row["name"] == address for row in client.nodes())

        address = self.machines.addresses[name]
        with self.connect(control) as client:
            eventually(is_alive, 60)


def start_control_plane(cluster: Cluster, variables: dict[str, str]) -> None:
    """Configure each machine's own home directory, with only the secrets that its components need."""
    machines = cluster.machines
    names = [f"--name={machines.addresses[name]}" for name in CONTROL]
    options = [f"--ray={HEAD}:6379", "--listen=0.0.0.0", f"--port={PORT}", "--secrets=/tmp/secrets", *names]
    for name, parts in ({HEAD: ("ray", "tracker")} | CONTROL).items():
        (mounted := machines.disk(name) / "secrets").mkdir()
        for file in {file for part in parts for file in REQUIRED[part]}:
            (mounted / file).write_text(cluster.credentials[file])
        machines.run(name, "configure", *options, **variables)
        machines.running[name] = machines.launch(name, "serve", *parts, "--cpus", "0")
        if name != HEAD:
            cluster.wait_node(name, name)


@pytest.fixture(params=["moto", pytest.param("seaweedfs", marks=pytest.mark.endurance)])
def cluster(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Cluster]:
    credentials = {name: secrets.token_hex(32) for name in (*ROLE_TOKENS, RAY_TOKEN, KEY, "database password")}
    host = f"{BLOCK}.1"
    with (
        switched([HEAD, *CONTROL, *OLD, *NEW]) as addresses,
        postgres.running(host) as database,
        run_moto(host) if request.param == "moto" else run_seaweedfs(tmp_path / "seaweedfs", host) as store,
    ):
        made = Cluster(IsolatedMachines(tmp_path, addresses), credentials)
        url = database.remote(credentials["database password"])
        try:
            start_control_plane(made, store.environment() | {"MUSTER_DATABASE_URL": url})
            yield made
        finally:
            for name in tuple(made.machines.running):
                made.machines.kill(name)


def check_credentials(cluster: Cluster, nodes: tuple[str, ...], others: dict[str, str]) -> None:
    """Nodes hold Ray's token and their job's secret, which shows that the search works, and nothing else."""
    for name in nodes:
        found = cluster.machines.search(name, cluster.credentials | others)
        assert found.keys() == {RAY_TOKEN, "job secret"}, found


def check_isolation(machines: IsolatedMachines, muster: Muster, job: str, nodes: tuple[str, ...]) -> None:
    """Each node runs one rank, in the scratch directory that its own supervisor drains and cleans."""
    machines.muster = muster
    ranks = {machines.machine_of(row["node"]): row["pid"] for row in muster.client.rows(job, "ranks")}
    assert sorted(ranks) == list(nodes)
    for name, pid in ranks.items():
        assert not Path(f"/proc/{pid}/root{machines.folder}", HEAD).exists()
        assert psutil.Process(pid).cwd().startswith(f"/tmp/muster-{service_mark(Path('/tmp', name))}/{job}/")


def test_a_job_loses_every_node_and_resumes_on_new_ones(cluster: Cluster, tmp_path: Path) -> None:
    """The leading controller and its API are lost too, so the other replica must have all that it needs."""
    machines = cluster.machines
    (first, second) = CONTROL
    with cluster.connect(first) as one, cluster.connect(second) as client:
        muster = Muster(tmp_path, client)
        token = one.create_join_token("test")
        others = {"join token": token["token"], "job secret": secrets.token_hex(32)}
        for name in OLD:
            cluster.join(name, second, token["token"])
        for name in (*OLD, *NEW):
            (machines.disk(name) / "held").touch()  # the job runs slowly until these are removed
        one.set_secret("JOB_SECRET", others["job secret"], "default")
        job = Muster(tmp_path, one).submit(
            params={"fault": "held", "folder": "/tmp", "pause": 0.08},
            secrets=["JOB_SECRET"],
            resources={"cpu": 1},
            ranks={"initial": 2, "min": 2, "max": 2},
            checkpoint={"every_steps": 10},
            **LENGTH,
        )
        wait_step(muster, job, 11)
        check_isolation(machines, muster, job, OLD)
        check_credentials(cluster, OLD, others)

        saved = max(row["step"] for row in eventually(lambda: client.rows(job, "checkpoints"), 30))
        assert (machines.disk(first) / first / "logs" / "controller.beat").exists(), "it leads"
        for name in (*OLD, first):
            machines.kill(name)
        eventually(lambda: client.job(job)["phase"] != "RUNNING", 60)
        for name in NEW:
            cluster.join(name, second, token["token"])
        eventually(lambda: len(lived(muster, job)) > 1, 120)
        wait_ranks(muster, job, 2)
        assert lived(muster, job)[1]["from_step"] >= saved > 0
        check_isolation(machines, muster, job, NEW)
        check_credentials(cluster, NEW, others)

        for name in NEW:
            (machines.disk(name) / "held").unlink()
        ended = client.wait(job, 300)
        assert ended["phase"] == "SUCCEEDED", ended["reason"]
        alone = undisturbed(TINY, **LENGTH)
        assert {name: ended["result"][name] for name in alone} == alone
        client.weights(job, tmp_path / "weights.safetensors")
        assert not list(tmp_path.glob("*/*/storage/jobs")), "nothing fell back to a local folder"
        machines.run(second, "doctor")

        client.revoke_join_token(token["id"])
        machines.down(NEW[0])
        assert not list(machines.disk(NEW[0]).glob("muster-*/")), "the node removed its scratch and Ray directories"
        address = machines.addresses[NEW[0]]
        eventually(lambda: not any(row["is_alive"] and row["name"] == address for row in client.nodes()), 30)
        cluster.join(NEW[0], second, token["token"])
