"""The autoscaler's defaults: the installation's cluster name, no stopped instances, and complete provider fields."""

from datetime import timedelta

import pytest
import yaml

from service.autoscaling import process
from service.autoscaling.config import load_provider_config
from service.clock import utc_now
from service.settings import Settings
from service.store.access.join_tokens import JoinTokenStore
from service.store.engine import migrate, open_engine
from service.store.resources.autoscaling import AutoscalingStore

AZURE = dict.fromkeys(("location", "resource_group", "unique_id", "msi", "nsg", "subnet"), "x") | {"type": "azure"}
MACHINE = dict.fromkeys(("vmSize", "adminUsername", "publicKey"), "x")


def write_config(folder, provider, machine=MACHINE, **fields):
    group = {"resources": {"CPU": 8}, "max_workers": 1, "node_config": {"azure_arm_parameters": machine}}
    path = folder / "provider.yaml"
    path.write_text(yaml.safe_dump({"provider": provider, "available_node_types": {"cpu": group}} | fields))
    return path


@pytest.mark.slow
def test_each_installation_has_its_own_name_across_restarts(tmp_path, monkeypatch):
    names = []

    class Loop:
        def __init__(self, address, config, *_):
            self.run = lambda: names.append(config["cluster_name"])

    monkeypatch.setattr(process, "ProviderLoop", Loop)
    path = write_config(tmp_path, {"type": "external"})
    for home in ("a", "a", "b"):
        (tmp_path / home).mkdir(exist_ok=True)
        process.run_autoscaler(Settings(home=tmp_path / home, autoscaler=path))
    assert names[0] == names[1] != names[2]


@pytest.mark.slow
@pytest.mark.parametrize("trace", ["status", "join token"])
def test_an_upgraded_installation_keeps_the_name_of_its_instances(tmp_path, trace):
    engine = open_engine(f"sqlite:///{tmp_path}/muster.db")
    migrate(engine, "truth", "0028")
    if trace == "status":
        with engine.begin() as connection:
            connection.exec_driver_sql("UPDATE autoscaling SET status = '{}'")
    else:
        JoinTokenStore(engine).create("autoscaler", "autoscaler", utc_now(), timedelta(hours=1))
    migrate(engine, "truth")
    assert AutoscalingStore(engine).load_cluster_name() == "muster"
    engine.dispose()


def test_released_instances_are_terminated_and_explicit_values_win(tmp_path):
    config = load_provider_config(write_config(tmp_path, AZURE)).build_ray_config("muster-1")
    assert (config["cluster_name"], config["provider"]) == ("muster-1", AZURE | {"cache_stopped_nodes": False})
    path = write_config(tmp_path, AZURE | {"cache_stopped_nodes": True}, cluster_name="own")
    config = load_provider_config(path).build_ray_config("muster-1")
    assert (config["cluster_name"], config["provider"]["cache_stopped_nodes"]) == ("own", True)


@pytest.mark.parametrize(
    ("provider", "machine", "cause"),
    [
        (AZURE | {"msi": None, "subnet": ""}, MACHINE, r"provider lacks msi, subnet,"),
        (AZURE, {"vmSize": "x"}, r"cpu\.node_config\.azure_arm_parameters lacks adminUsername, publicKey,"),
        (AZURE, None, "lacks vmSize"),
        ({"type": "gcp", "project_id": "x"}, None, "provider lacks availability_zone,"),
    ],
)
def test_a_missing_provider_field_is_named_but_does_not_stop_a_controller(tmp_path, provider, machine, cause):
    path = write_config(tmp_path, provider, machine)
    with pytest.raises(ValueError, match=cause):
        load_provider_config(path)
    assert load_provider_config(path, must_launch=False).describe().max_workers == 1
