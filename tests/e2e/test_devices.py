"""A real service with a node of simulated NPUs and a fake `npu-smi`."""

from pathlib import Path

import httpx
import pytest

from api.client import Client
from service.install.home import prepare
from service.settings import Settings, load_settings, read_token
from tests.e2e.jobs import lived, undisturbed, wait_step
from tests.e2e.test_resharding import PROGRAM
from tests.eventually import eventually
from tests.fakes.device_tools import ASCEND_910B, install_tool, path_with
from tests.messages import has_code
from tests.service_fixture import Muster, cli, leftovers

pytestmark = [pytest.mark.ray, pytest.mark.mindspore]


@pytest.fixture(scope="module")
def tools(tmp_path_factory):
    folder = tmp_path_factory.mktemp("tools")
    install_tool(folder, "npu-smi", ASCEND_910B.format(health="OK"))
    return folder


@pytest.fixture(scope="module")
def muster(tmp_path_factory, tools):
    """A service of its own, whose only node has two NPUs."""
    home = tmp_path_factory.mktemp("devices") / "m"
    prepare(Settings(home=home, resources={"NPU": 2})).save()
    with pytest.MonkeyPatch.context() as patch:
        for name, value in {"PATH": path_with(tools), "MUSTER_SIMULATE_DEVICES": "1", "HCCL_IF_IP": "::1"}.items():
            patch.setenv(name, value)
        up = cli(home, "up", "--cpus", "4")
    assert up.returncode == 0, up.stderr
    client = Client.of_home(home)
    yield Muster(home, client)
    client.close()
    down = cli(home, "down")
    assert down.returncode == 0, down.stderr
    assert leftovers(home) == []


def wait_node(muster, condition):
    return eventually(lambda: next(filter(condition, muster.client.nodes()), None), 90)


def submit(muster, folder, **spec):
    """Submit a two-rank job that trains slowly until `finish`."""
    (folder / "slow").touch()
    spec = {"ranks": {"initial": 2, "min": 1, "max": 2}, "params": {"faults": str(folder)}} | spec
    job = muster.submit(PROGRAM, resources={"cpu": 1, "npu": 1}, **spec)
    wait_step(muster, job, 1)
    return job


def wait_layout(muster, job, **degrees):
    def has_trained():
        step = wait_step(muster, job, 0)["step"]
        last = lived(muster, job)[-1]
        return degrees.items() <= last["layout"].items() and step > last["from_step"]

    eventually(has_trained, 120)


def finish(muster, job, folder, **numerics):
    """Check that the job ends without a restart, with the weights of a plain CPU run."""
    (folder / "slow").unlink()
    ended = muster.client.wait(job, 300)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    assert ended["result"]["weights_sha256"] == undisturbed(PROGRAM, **numerics)["weights_sha256"]
    assert all(generation["is_in_place"] for generation in lived(muster, job)[1:])


@pytest.mark.endurance
@pytest.mark.parametrize("execution", ["blocks", "eager"])
def test_tensor_parallel_ranks_reshard_on_their_devices(muster, tmp_path, execution):
    job = submit(muster, tmp_path, execution=execution, layout={"tensor": 2}, environment={"CUDA_VISIBLE_DEVICES": "0"})
    ranks = eventually(lambda: muster.rank_processes(job), 10)
    assert sorted(rank.environ()["ASCEND_RT_VISIBLE_DEVICES"] for rank in ranks) == ["0", "1"]
    for rank in ranks:
        expected = {"CUDA_VISIBLE_DEVICES": "", "MUSTER_ROAD": "copied", "HCCL_IF_IP": "::1"}
        assert rank.environ().items() >= expected.items()
        assert "libmindspore" not in Path(f"/proc/{rank.ppid()}/maps").read_text()
    for layout in ({"tensor": 1, "stages": 2}, {"tensor": 1, "stages": 1, "optimizer": 2}):
        muster.client.layout(job, **layout)
        wait_layout(muster, job, **layout)
        assert muster.rank_processes(job) == ranks
    finish(muster, job, tmp_path, execution=execution)


@pytest.mark.endurance
def test_auto_layout_needs_no_second_process(muster, tmp_path):
    job = submit(muster, tmp_path, layout={"choice": "auto", "tensor": 2})
    ranks = muster.rank_processes(job)

    def has_changed():
        assert muster.rank_processes(job) == ranks
        events = [event["text"] for event in muster.client.rows(job, "events") if event["kind"] == "LAYOUT"]
        for code in ("not_measured", "layout_refused"):
            assert not any(has_code(text, code) for text in events), events
        return lived(muster, job)[-1]["layout"]["tensor"] == 1

    eventually(has_changed, 120)
    finish(muster, job, tmp_path, execution="blocks")


def test_a_failed_device_quarantines_its_idle_node(muster, tools):
    node = wait_node(muster, lambda node: node["devices"])
    assert [(each["index"], each["model"], each["health"]) for each in node["devices"]] == [
        (0, "910B3", "ok"),
        (1, "910B3", "ok"),
    ]
    assert (node["devices"][1]["utilization"], node["labels"]["npu-type"], node["closed"]) == (0.87, "910B3", "")
    install_tool(tools, "npu-smi", ASCEND_910B.format(health="Critical"))
    assert has_code(wait_node(muster, lambda node: node["closed"])["closed"], "device_failed")
    headers = {"Authorization": f"Bearer {read_token(muster.home, 'operator')}"}
    lines = httpx.get(f"{load_settings(muster.home).url}/metrics", headers=headers, trust_env=False).text.splitlines()
    (failed,) = [line for line in lines if 'health="failed"' in line and line.endswith(" 1.0")]
    assert 'index="1"' in failed
    assert sum(line.startswith("muster_device_temperature_celsius{") for line in lines) == 2
    assert "Critical" in cli(muster.home, "nodes").stdout
