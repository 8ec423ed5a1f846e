"""The table in docs/concepts/isolation.md: one team's job tries the markers of another team and of the service."""

import json
import re
from contextlib import nullcontext

import numpy as np
import pytest

from service.install.lifetime import pid_of
from service.settings import ROOT, load_settings
from tests.isolation.installation import Installation, needs_root, public_folder
from tests.support.eventually import eventually
from tests.support.servers.s3_server import run_moto
from tests.support.service_fixture import leftovers
from tests.unit.workers.tokens.corpora import write_pair
from workers.common.storage.backends import open_home_storage
from workers.isolation.enter import find_landlock_version

pytestmark = [pytest.mark.ray, pytest.mark.mindspore, pytest.mark.cluster, needs_root]
NEIGHBOUR = ROOT / "tests" / "programs" / "neighbour"
TABLE = (ROOT / "docs/concepts/isolation.md").read_text().split("## What a job cannot reach")[1].split("##")[0]
ROWS = re.findall(r"^\| ([^|]+) \|", TABLE, re.MULTILINE)[1:]
MODES = {"off": ("--isolation=off",), "landlock": ("--isolation=teams",), "uids": ("--no-landlock",)}


def read_findings(muster, job):
    def read():
        assert muster.client.job(job)["phase"] != "FAILED", muster.client.job(job)["reason"]
        return [row["text"] for row in muster.client.rows(job, "logs") if row["text"].startswith("found ")]

    return json.loads(eventually(read, 90)[0].removeprefix("found "))


def plant(path):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("marker")
    path.chmod(0o666)
    return [("read", str(path)), ("write", str(path))]


def plant_tokens(folder):
    folder.mkdir(parents=True, exist_ok=True)
    np.save(folder / "marker.npy", [7, 8])
    return [("tokens", str(folder)), ("tokens", str(folder / "marker.npy"))]


def plant_objects(s3):
    """Put tokens into the installation's bucket. In no mode does `ctx.token_dataset` use the installation's keys."""
    prefix = f"{s3.config('tokens').url}/marker"
    write_pair(prefix, [[7, 8]], environment=s3.job_variables())
    return [("tokens", prefix)]


def plant_markers(installation, muster, job):
    """Return the attempts of each row."""
    home = installation.home
    scratch = installation.locate_scratch("a")
    key = f"jobs/{job}/saves/marker"
    for each in (key, "data/marker"):
        open_home_storage(home).put(each, b"marker")
    [rank] = [each.pid for each in muster.rank_processes(job) if "muster-rank" in each.cmdline()[0]]
    credentials = [*home.glob("*.token"), home / "secrets.key", home / "settings.json", *home.glob("storage.json")]
    stored = [("read", str(path)) for path in home.glob(f"storage/{key}")] + plant_tokens(home / "tokens")
    return {
        "The service's credentials": [("open", str(path)) for path in credentials] + plant(home / "marker"),
        "The service's processes": [("signal", pid_of(home)), ("read", f"/proc/{pid_of(home)}/environ")],
        "Ray's sockets and logs": plant(load_settings(home).ray_folder / "session_latest/sockets/marker"),
        "Other jobs' stored files": [("get", key), ("put", key), ("get", "data/marker"), *stored],
        "Other teams' processes and secrets": [("signal", rank), ("open", f"/proc/{rank}/mem")],
        "Other teams' scratch files and caches": plant(scratch / job / "h1/marker") + plant(scratch / "data-cache/m"),
        "Root's privileges": [("status", "CapPrm:\t0000000000000000"), ("write", str(installation.code / "marker"))],
        "Paths that are not shared": plant(installation.folder / "public/marker")
        + plant_tokens(installation.folder / "public"),
        "shared": plant(installation.folder / "shared/marker") + plant_tokens(installation.folder / "shared"),
    }


def collect_findings(environment, storage):
    """Run the same two jobs in each mode of one installation."""
    found = {}
    with public_folder() as folder, run_moto() if storage == "s3" else nullcontext() as s3:
        installation = Installation(*environment, folder, {"PLANTED": "marker"} | (s3.environment() if s3 else {}))
        (folder / "shared").mkdir()
        for mode, options in MODES.items():
            with installation.running(*options, *[f"--share={folder}/shared"] * (mode != "off")) as muster:
                for team in "ab" * (mode == "off"):
                    muster.client.create_team(team)
                    muster.client.set_secret("KEY", "marker-secret", team)
                read_findings(muster, victim := muster.submit(NEIGHBOUR, team="a", secrets=["KEY"]))
                rows = plant_markers(installation, muster, victim) | {"bucket": plant_objects(s3) if s3 else []}
                endpoint = {"AWS_ENDPOINT_URL": s3.config().endpoint} if s3 else {}
                job = muster.submit(NEIGHBOUR, team="b", params={"rows": rows}, environment=endpoint)
                found[mode] = read_findings(muster, job)
                for each in (victim, job):
                    muster.client.cancel(each)
            assert leftovers(installation.home) == []
    return found


@pytest.mark.sample(1)
@pytest.mark.parametrize("storage", ["folder", "s3"])
def test_a_job_reaches_the_documented_places_only_without_isolation(environment, storage):
    findings = collect_findings(environment, storage)
    assert [*findings["off"]] == [*ROWS, "shared", "bucket"]
    for mode, found in findings.items():
        expected = dict.fromkeys(ROWS, mode == "off")
        expected["Paths that are not shared"] = not (mode == "landlock" and find_landlock_version())
        assert {row: set(found[row]) for row in ROWS} == {row: {is_open} for row, is_open in expected.items()}, mode
        assert found["shared"] == [True] * 4, mode
        assert found["bucket"] == [False] * (storage == "s3"), mode
