"""Fault tolerance and bitwise reproducibility with real Ray, ranks, database and HTTP."""

import os
import re
import signal
import time
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from api.client import Client, MusterError
from api.responses import TERMINAL_PHASES
from service.install.commands import SERVICE
from service.settings import load_settings, service_mark
from tests.support.e2e.jobs import AT_MOST_TWO, ONE, held, kill_in, lived, undisturbed, wait_gone, wait_ranks, wait_step
from tests.support.eventually import eventually
from tests.support.messages import has_code, pattern
from tests.support.service_fixture import TINY, Muster, cli, host_of, invoke, is_below, listening, rank_trees
from workers.common.messages.reason import Reason
from workers.common.storage.checkpoints.lineage import Checkpoint, read_lineage
from workers.common.storage.folder import FolderStorage
from workers.common.wire.activity import Activity, read_page
from workers.host.process import folder_of, marked
from workers.numerics.ledger import expected_ledger
from workers.numerics.sampling import Sampling

pytestmark = [pytest.mark.ray, pytest.mark.mindspore]
Json = dict[str, Any]


SHORT: Json = {"epochs": 18, "pace_ms": 25}
LONG: Json = {"epochs": 40}
HELD: Json = {"epochs": SHORT["epochs"]}
"""These jobs share one baseline with the short ones."""
PAUSE = 0.12
"""The delay per sample at the gate, with which two ranks need over two minutes for the steps of `HELD`."""
TWO: Json = {"initial": 2, "min": 2, "max": 2}
BELOW_MINIMUM = pytest.mark.sample(1, group="survivors below ranks.min")


@pytest.fixture(scope="module", autouse=True)
def earlier_jobs(muster: Muster) -> set[str]:
    """The jobs of the test files that ran before this one, some of which hang on purpose."""
    return {job["id"] for job in muster.client.jobs(limit=1000)}


def test_kills_during_the_all_reduce_and_the_computation_preserve_the_weights(muster: Muster, tmp_path: Path) -> None:
    """test_demo.py covers a job that grows and shrinks on request."""
    # Hold the job, so that steps remain after the replacement joins. An earlier kill would hit the last replica.
    uneven = {"samples": 101}
    job = muster.submit(params=held(tmp_path, 0.075) | uneven, ranks=AT_MOST_TWO, **LONG)
    wait_gone(muster, job, kill_in(muster, job, Activity.SEND, 4))
    eventually(lambda: "compiling" in [row["state"] for row in muster.client.rows(job, "newcomers")], 60)
    wait_ranks(muster, job, 2)
    assert muster.client.rows(job, "newcomers") == []
    wait_gone(muster, job, kill_in(muster, job, Activity.COMPUTE, 9))
    muster.client.scale(job, 1)  # a second replacement would only cost CPU time
    (tmp_path / "held").unlink()
    ended = muster.client.wait(job, 300)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]

    result = ended["result"]
    alone = undisturbed(TINY, params=uneven, **LONG)
    assert {name: result[name] for name in alone} == alone
    sampling = Sampling(101, 4, 8, 3)
    steps = LONG["epochs"] * sampling.steps_per_epoch
    assert result["ledger"] == expected_ledger(sampling, steps)
    generations = lived(muster, job)
    outcomes = [row["outcome"] for row in generations]
    assert (outcomes.count("RANK_CRASH"), outcomes[-1]) == (2, "FINISHED")
    assert "RESCALE" in outcomes
    for before, after in pairwise(generations):
        assert after["is_in_place"], generations
        assert after["from_step"] == before["ended_step"], "no committed step is redone"
    points = muster.client.rows(job, "metrics", name="loss", limit=100_000)
    assert [point["step"] for point in points] == list(range(1, steps + 1))
    assert [row["epoch"] for row in muster.client.rows(job, "epochs")] == list(range(LONG["epochs"]))
    assert "DIVERGENCE" not in muster.kinds(job)


@pytest.mark.cluster
def test_ranks_leave_gracefully_on_request_and_on_sigterm(muster: Muster, tmp_path: Path) -> None:
    job = muster.submit(params=held(tmp_path, PAUSE), ranks=AT_MOST_TWO, **HELD)
    wait_step(muster, job, 1)
    before = muster.client.rows(job, "ranks")
    muster.client.leave(job, 0)
    wait_gone(muster, job, before[0]["host"])
    for of in (lambda pid: pid, lambda pid: host_of(pid).pid):  # the rank itself, and its host
        wait_ranks(muster, job, 2)
        rank_row = muster.client.rows(job, "ranks")[0]
        os.kill(of(rank_row["pid"]), signal.SIGTERM)
        wait_gone(muster, job, rank_row["host"])
    muster.client.scale(job, 1)  # the test needs no further replacement
    (tmp_path / "held").unlink()
    ended = muster.client.wait(job, 300)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    assert {row["outcome"] for row in lived(muster, job)} == {"RESCALE", "FINISHED"}, "a notice is not a failure"
    reasons = " ".join(row["why"] for row in lived(muster, job))
    assert Reason.of("leaves", rank=0, why=Reason.of("operator_asks")) in reasons
    assert Reason.of("leaves", rank=0, why=Reason.of("by_sigterm")) in reasons
    for earlier, later in pairwise(lived(muster, job)):
        assert (later["is_in_place"], later["from_step"]) == (True, earlier["ended_step"])
    alone = undisturbed(TINY, **HELD)
    assert {name: ended["result"][name] for name in alone} == alone


@BELOW_MINIMUM
def test_parked_job_checkpoints_and_releases_its_hosts_after_the_timeout(muster: Muster) -> None:
    backoff = {"RANK_CRASH": {"initial": 6, "most": 6}}
    job = muster.submit(ranks=TWO, limits={"park_for": 2}, backoff=backoff, **SHORT)
    kill_in(muster, job, Activity.APPLY, 10)  # a kill during the optimizer update must not change the weights
    ended = muster.client.wait(job, 300)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    first, closing, second = lived(muster, job)
    assert (closing["is_closing"], closing["why"]) == (
        True,
        Reason.of("parked_long", count=1, least="2 ranks", seconds=2),
    )
    assert (second["is_in_place"], second["from_step"]) == (False, first["ended_step"]), "what was held was saved"
    alone = undisturbed(TINY, **SHORT)
    assert {name: ended["result"][name] for name in alone} == alone


def stands(page: Path) -> bool:
    """Return whether a rank has made no step for half a second."""
    before = read_page(page)[:2]
    time.sleep(0.5)
    return read_page(page)[:2] == before


@pytest.mark.cluster
@BELOW_MINIMUM
def test_survivors_below_min_wait_through_a_controller_outage(muster: Muster) -> None:
    job = muster.submit(ranks=TWO, **SHORT)
    wait_step(muster, job, 10)
    rows = muster.client.rows(job, "ranks")
    for process in muster.processes("controller"):
        process.suspend()
    os.kill(rows[-1]["pid"], signal.SIGKILL)
    page = folder_of(load_settings(muster.home).scratch, job, rows[0]["host"]) / "phase"
    eventually(lambda: stands(page), 30)
    for process in muster.processes("controller"):
        process.kill()  # the next controller finds a parked rank that holds the state in memory
    ended = muster.client.wait(job, 300)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    reasons = [event["text"] for event in muster.client.rows(job, "events") if event["kind"] == "REGROUPING"]
    assert reasons == [Reason.of("parked", count=1, least="2 ranks")]
    first, second = lived(muster, job)
    assert (len(first["hosts"]), len(second["hosts"])) == (2, 2)
    assert second["is_in_place"]
    assert second["from_step"] == first["ended_step"]
    alone = undisturbed(TINY, **SHORT)
    assert {name: ended["result"][name] for name in alone} == alone


@pytest.mark.endurance
def test_the_controller_is_killed_while_it_launches(muster: Muster) -> None:
    job = muster.submit()
    eventually(lambda: muster.client.job(job)["phase"] == "LAUNCHING", 10)
    for process in muster.processes("controller"):
        process.kill()
    ended = muster.client.wait(job, 300)
    assert (ended["phase"], ended["generation"]) == ("SUCCEEDED", 1)


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("fault", "words"),
    [
        ("import", "there_is_no_such_module"),
        pytest.param("build", pattern("refused_returned"), marks=pytest.mark.endurance),
        ("nan", pattern("anomaly_failed")),
        ("raise", "ValueError: sample 50 is bad"),
        pytest.param("exit", pattern("crashed", how=pattern("by_code", number=0)), marks=pytest.mark.endurance),
        ("segv", pattern("crashed", how=pattern("by_signal", number=11))),
    ],
)
def test_user_error_fails_the_job_with_its_cause(muster: Muster, fault: str, words: str) -> None:
    job = muster.submit(params={"fault": fault}, ranks=TWO if fault in ("raise", "segv") else ONE)
    ended = muster.client.wait(job, 300)
    assert (ended["phase"], ended["failure"]["kind"]) == ("FAILED", "USER")
    assert re.search(words, ended["reason"])
    assert "peer" not in ended["reason"].lower()
    assert ended["generation"] <= 2
    if fault not in ("exit", "segv"):
        assert ("program.py" in ended["failure"]["traceback"]) == (fault in ("import", "raise"))
        assert "/workers/" not in ended["failure"]["traceback"]
    if fault == "raise":
        assert muster.client.rows(job, "logs", search="sample 50 is bad"), "the last output is kept"
    assert muster.rank_processes(job) == []


def kill_controller_and_api(muster: Muster, job: str) -> None:
    """Kill each in turn, and check that the job's ranks keep training."""
    before = [row["pid"] for row in muster.client.rows(job, "ranks")]
    for process in muster.processes("controller"):
        process.kill()
    assert muster.client.job(job)["phase"] == "RUNNING", "the API answers while the controller is dead"
    eventually(lambda: muster.client.is_ready() and muster.processes("controller"), 20)
    for process in muster.processes("api"):
        process.kill()
    eventually(muster.client.is_ready, 20)
    assert wait_step(muster, job, muster.client.job(job)["step"] + 3)["generation"] == 1
    assert [row["pid"] for row in muster.client.rows(job, "ranks")] == before, "the new controller adopted the ranks"


@pytest.mark.cluster
def test_job_survives_the_controller_the_api_all_ranks_and_a_corrupt_checkpoint(muster: Muster, tmp_path: Path) -> None:
    """A flipped byte in the newest checkpoint: the one before is used, and an event names file and reason."""
    job = muster.submit(params=held(tmp_path, PAUSE), ranks=AT_MOST_TWO, checkpoint={"every_steps": 3}, **HELD)
    wait_step(muster, job, 1)
    wait_ranks(muster, job, 2)
    kill_controller_and_api(muster, job)
    wait_step(muster, job, 8)
    for process in muster.processes("controller"):
        process.suspend()
    for row in muster.client.rows(job, "ranks"):
        os.kill(row["pid"], signal.SIGKILL)
    storage = load_settings(muster.home).storage
    *_, intact, latest = (entry for entry in read_lineage(FolderStorage(storage), job) if isinstance(entry, Checkpoint))
    piece = storage / latest.manifest["pieces"][0]["key"]
    data = bytearray(piece.read_bytes())
    data[-1] ^= 1
    piece.write_bytes(data)
    (tmp_path / "held").unlink()
    for process in muster.processes("controller"):
        process.resume()
    ended = muster.client.wait(job, 300)
    assert ended["phase"] == "SUCCEEDED"
    skipped = [event["text"] for event in muster.client.rows(job, "events") if event["kind"] == "CHECKPOINT_SKIPPED"]
    assert len(skipped) == 1
    assert has_code(skipped[0], "other_checksum")
    assert piece.name in skipped[0]
    first, second = lived(muster, job)[:2]
    assert (first["outcome"], second["is_in_place"], second["from_step"]) == ("RANK_CRASH", False, intact.step)
    points = muster.client.rows(job, "metrics", name="loss", limit=100_000)
    assert [point["step"] for point in points] == list(range(1, ended["step"] + 1))
    alone = undisturbed(TINY, **HELD)
    assert {name: ended["result"][name] for name in alone} == alone
    assert "DIVERGENCE" not in muster.kinds(job)


@pytest.mark.endurance
def test_same_port_two_jobs(muster: Muster) -> None:
    jobs = [muster.submit(name=f"tiny-{number}") for number in range(2)]
    assert [muster.client.wait(job, 300)["phase"] for job in jobs] == ["SUCCEEDED", "SUCCEEDED"]


def test_unschedulable_job_reports_the_missing_capacity(muster: Muster) -> None:
    job = muster.submit(resources={"cpu": 4}, ranks={"initial": 2, "min": 2, "max": 2})
    found = eventually(lambda: (f := muster.client.job(job))["reason"].startswith("needs") and f, 10)
    assert isinstance(found, dict)
    assert found["phase"] == "WAITING"
    shortage = "needs 2 ranks with 4 CPUs per rank; free: 6 CPUs on 127.0.0.1; "
    assert found["reason"] == shortage + Reason.of("whole_cluster", ranks=1)
    muster.client.cancel(job)
    assert muster.client.wait(job, 10)["phase"] == "CANCELLED"


def test_cli_output_is_scriptable(muster: Muster) -> None:
    one = "--set", "ranks.initial=1"
    followed = cli(muster.home, "submit", str(TINY), "--follow", *one)
    assert followed.returncode == 0, followed.stderr
    assert "SUCCEEDED" in followed.stdout
    failed = invoke(muster.home, "submit", str(TINY), "--follow", "--set", 'params={"fault": "build"}', *one)
    assert failed.returncode == 1
    refused = invoke(muster.home, "submit", str(TINY), "--set", "shards=1")
    assert refused.returncode == 3
    assert "1 micro-batch, fewer than ranks.max 4" in refused.stderr
    assert invoke(muster.home, "status", "nobody").returncode == 3
    assert invoke(muster.home, "submit").returncode == 2
    for words in (["jobs", "--json"], ["nodes", "--json"], ["jobs"], ["nodes"]):
        assert invoke(muster.home, *words).returncode == 0
    (node,) = muster.client.nodes()
    assert invoke(muster.home, "node", "cordon", node["id"][:8], "--reason", "a test").returncode == 0
    try:
        eventually(lambda: muster.client.nodes()[0]["closed"] == "cordoned: a test", 10)
    finally:
        assert invoke(muster.home, "node", "uncordon", node["name"]).returncode == 0
    eventually(lambda: muster.client.nodes()[0]["closed"] == "", 10)
    assert invoke(muster.home.parent / "elsewhere", "jobs").returncode == 4


@pytest.fixture(scope="module")
def running(muster: Muster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """A slow job whose only rank has started a process of its own. The last test that uses it cancels it."""
    params = {"fault": "hold", "lock": str(tmp_path_factory.mktemp("running") / "device")}
    job = muster.submit(params=params, ranks=ONE, environment={"COLOUR": "red"}, epochs=3000, pace_ms=100)
    wait_step(muster, job, 1)
    yield job
    if muster.client.job(job)["phase"] not in TERMINAL_PHASES:
        muster.client.cancel(job)
        muster.client.wait(job, 300)


def test_tokens_are_private_limited_to_their_role_and_absent_from_ranks(muster: Muster, running: str) -> None:
    tokens = {path.name: path.read_text() for path in muster.home.glob("*.token")}
    assert set(tokens) == {"reader.token", "user.token", "operator.token", "ray.token"}
    assert {path.stat().st_mode & 0o777 for path in muster.home.glob("*.token")} == {0o600}
    for process in muster.rank_processes(running):
        assert process.environ()["COLOUR"] == "red"
        text = "\n".join(f"{name}={value}" for name, value in process.environ().items())
        assert not any(token in text for token in tokens.values())
        assert "RAY_" not in text
        assert "MUSTER_SERVICE" not in text
    with Client.of_home(muster.home, "user") as user:
        assert user.job(running)["id"] == running
        with pytest.raises(MusterError, match=r"operator\.token"):
            user.leave(running, 0)


def test_unsurvivable_drill_is_refused(muster: Muster, running: str) -> None:
    refused = invoke(muster.home, "drill", running, "--faults", "node")
    assert refused.returncode == 3
    assert "second schedulable node" in refused.stderr


def test_cancelled_job_leaves_no_processes(muster: Muster, running: str) -> None:
    assert len(muster.rank_processes(running)) > 1, "the rank's children carry the mark too"
    muster.client.cancel(running)
    assert muster.client.wait(running, 300)["phase"] == "CANCELLED"
    assert muster.rank_processes(running) == []
    assert not (load_settings(muster.home).scratch / running).exists()


def test_everything_listens_on_loopback_only(muster: Muster) -> None:
    pids = {process.pid for process in marked(service_mark(muster.home), name=SERVICE)}
    pids |= {process.pid for process in rank_trees() if is_below(process, muster.home)}
    assert {address.removeprefix("::ffff:") for address, _ in listening(pids)} == {"127.0.0.1"}


def test_no_healthy_rank_was_declared_hung(muster: Muster, earlier_jobs: set[str]) -> None:
    """Other test files load the CPU cores at the same time."""
    jobs = {job["id"] for job in muster.client.jobs(limit=1000)} - earlier_jobs
    ended = {row["outcome"] for job in jobs for row in muster.client.rows(job, "generations")}
    assert "RANK_CRASH" in ended
    assert "HANG" not in ended
