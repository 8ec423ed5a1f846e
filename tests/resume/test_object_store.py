"""Differential tests on S3: a script that loses every node ends with the weights and files of plain MindSpore."""

import shutil

import pytest

from tests.resume.harness import SHAPES, Job, fork_servers
from tests.resume.test_differential import result_of, steps_in
from tests.support.servers.s3_server import run_moto
from workers.common.storage.backends import open_storage
from workers.common.storage.config import CONFIG_VARIABLE, save_config
from workers.data.files.outputs import list_output_files

pytestmark = [pytest.mark.mindspore, pytest.mark.endurance]


class S3Job(Job):
    """Each rank has a node of its own, which is erased after every attempt."""

    def __init__(self, servers, folder, server, shape, ranks):
        super().__init__(servers, folder, shape, ranks, variables=lambda _: {CONFIG_VARIABLE: str(folder / "s3.json")})
        save_config(folder / "s3.json", config := server.config(folder.name))
        self.url = config.url
        self.storage = open_storage(config.url, config)
        self.nodes = folder / "nodes"

    def locate(self, rank):
        return {"code": str(SHAPES), "storage": self.url, "workspace": str(self.nodes / str(rank) / self.name)}

    def run(self, fault="", point=""):
        super().run(fault, point)
        shutil.rmtree(self.nodes)
        return self

    def files(self):
        for name, _, chunks in list_output_files(self.storage, self.name, ""):
            (self.workdir / name).parent.mkdir(parents=True, exist_ok=True)
            (self.workdir / name).write_bytes(b"".join(chunks))
        return super().files()


@pytest.fixture(scope="module")
def jobs(tmp_path_factory):
    """Return a function that returns a shape's plain run, and a new job for it."""

    def create(shape, ranks=1):
        plain = Job(servers, tmp_path_factory.mktemp("plain"), shape, ranks).run_plain()
        return plain, S3Job(servers, tmp_path_factory.mktemp(shape), server, shape, ranks)

    with fork_servers(tmp_path_factory.mktemp("forks")) as servers, run_moto() as server:
        yield create


@pytest.mark.parametrize(
    ("shape", "ranks", "fault"),
    [("stock", 1, "pause"), ("callback_state", 1, "kill"), ("student", 1, "kill"), ("two_ranks", 2, "pause")],
)
def test_a_script_resumes_on_new_nodes(jobs, shape, ranks, fault):
    plain, job = jobs(shape, ranks)
    job.run(fault, [point for point in plain.points() if "step" in point][-2]).run()
    assert job.files() == plain.files()
    assert "rerun" not in [event.kind for event in job.events]
    assert steps_in(job.points()) < steps_in(plain.points())
    assert not job.storage.list("jobs/j/resume")


def test_a_script_that_resumes_itself_finds_its_files(jobs):
    plain, job = jobs("own_resume")
    job.run("pause", [point for point in plain.points() if "step" in point][-3]).run()
    assert "the script read e" in job.events[0].name
    assert result_of(job)["weights"] == result_of(plain)["weights"]


def test_a_script_whose_state_names_a_moved_directory_is_rerun(jobs):
    plain, job = jobs("stock")
    job.run("pause", "0/step-3").nodes = job.folder / "elsewhere"
    assert "another path" in job.run().events[0].name
    assert result_of(job)["weights"] == result_of(plain)["weights"]
