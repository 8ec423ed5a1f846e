"""Jobs on an installation that was converted to isolation and TLS."""

import os
import shutil
import signal
import socket
import ssl
import zipfile
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from api.client import MusterError
from service.install.ray_tls import prepare_tls
from service.settings import load_settings
from tests.isolation.installation import Installation, needs_root, public_folder
from tests.isolation.test_boundaries import NEIGHBOUR
from tests.support.datasets.tiny_chat_model import write_chats, write_model
from tests.support.datasets.tiny_corpus import write_source
from tests.support.e2e.jobs import AT_MOST_TWO, ONE, held, lived, undisturbed, wait_ranks, wait_step
from tests.support.eventually import eventually
from tests.support.messages import has_code, pattern
from tests.support.ranks.runs import SPREAD
from tests.support.servers.s3_server import BUCKET, FaultProxy, run_moto
from tests.support.service_fixture import TINY
from tests.unit.workers.tokens.corpora import make_documents, write_output
from workers.isolation.processes import list_processes
from workers.isolation.sandbox import IDS, list_sandboxes

pytestmark = [pytest.mark.ray, pytest.mark.mindspore, pytest.mark.cluster, needs_root]
LONG = {"steps": 200, "epochs": None}
NO_RETRY = {"USER": 0, "STARTUP": 0}
FINETUNE = {"lora": 2, "steps": 2}
TOKENS = TINY.with_name("token_files")
SCRIPT = """
import os, sys, time
with open("uids.txt", "a") as file:
    print(os.getuid(), file=file)
print("started")
if os.getuid() == 0:
    time.sleep(600)
from mindspore.dataset import NumpySlicesDataset
assert len([*NumpySlicesDataset([1, 2]).map(lambda x: x, python_multiprocessing=True, num_parallel_workers=2)]) == 2
os.symlink(sys.argv[1], "link")
"""
REWARDS = """
import os, random, time
from pathlib import Path

def lucky(completions, completion_ids, trainer_state, log_metric, **_):
    log_metric("uid", os.getuid())
    log_metric("bonus", float(Path("bonus.txt").read_text()))
    if trainer_state.global_step == 1 and len(completions) == 4:
        time.sleep(600)  # the rank must be able to kill this process, and to start another
    return [random.SystemRandom().random() for _ in completions]
"""


def finish(muster, job):
    ended = muster.client.wait(job, 300)
    assert ended["phase"] == "SUCCEEDED", ended["reason"]
    return ended["result"]["weights_sha256"]


@pytest.fixture(scope="module")
def converted(environment, request):
    needs_fine_tune = any("unisolated_hash" in item.fixturenames for item in request.session.items)
    with public_folder() as folder:
        installation = Installation(*environment, folder)
        shared = folder / "shared"
        (shared / "script").mkdir(parents=True)
        (shared / "script/train.py").write_text(SCRIPT)
        write_model(shared / "base")
        write_chats(shared / "chats.jsonl")
        for path in shared.rglob("*"):
            path.chmod(0o755)
        with installation.running() as muster:
            client = muster.client
            if needs_fine_tune:
                tuned = client.finetune(shared / "base", shared / "chats.jsonl", **FINETUNE)["id"]
            program = muster.submit(params=held(shared, 0.1), ranks=AT_MOST_TWO, **LONG)
            script = client.run(shared / "script/train.py", str(installation.home / "operator.token"))["id"]
            wait_step(muster, program, 2)
            eventually(lambda: any(row["text"] == "started" for row in client.rows(script, "logs")), 60)
            for job in (program, script):
                client.wish(job, "pause")
            client.create_team("other")
            if needs_fine_tune:
                tuned = finish(muster, tuned)
            doctor = installation.cli("doctor").stdout
            eventually(lambda: {client.job(job)["phase"] for job in (program, script)} == {"WAITING"}, 60)
        options = "--isolation=teams", "--ray-tls", f"--share={shared}", "--team-account=other=nobody"
        with installation.running(*options, "--rank-tasks=256", "--rank-scratch=64MiB") as muster:
            boxes = lambda: list_sandboxes(load_settings(installation.home).node_isolation)  # noqa: E731
            yield SimpleNamespace(**locals())
        assert [each for box in boxes() for each in list_processes(box)] == []


def test_a_paused_job_resumes_outlives_greedy_neighbours_and_keeps_its_hash(converted):
    muster = converted.muster
    job = converted.program
    client = converted.muster.client
    client.wish(job, "resume")
    fields = {"team": "other", "resources": {"memory": "600MiB"}, "budgets": NO_RETRY}
    greedy = {
        limit: muster.submit(NEIGHBOUR, params={"exceeds": limit}, **fields) for limit in ("memory", "tasks", "scratch")
    }
    wait_ranks(muster, job, 2)
    ranks = [row["pid"] for row in client.rows(job, "ranks")]
    for limit, other in greedy.items():
        assert has_code(reason := client.wait(other, 120)["reason"], f"limit_{limit}"), reason
        assert muster.rank_processes(other) == []
    wait_step(muster, job, client.job(job)["step"] + 2)
    assert [row["pid"] for row in client.rows(job, "ranks")] == ranks
    assert psutil.Process(ranks[0]).uids().real in IDS
    maps = Path(f"/proc/{ranks[0]}/maps").read_text().splitlines()
    assert any("r--s" in line and "memfd:" in line for line in maps), "it reads its peer's shared memory"
    os.kill(ranks[1], signal.SIGKILL)
    eventually(lambda: len({row["pid"] for row in client.rows(job, "ranks")} - {ranks[1]}) == 2, 60)
    (converted.shared / "held").unlink()
    assert finish(muster, job) == undisturbed(TINY, **LONG)["weights_sha256"]
    assert client.job(job)["steps_redone"] == 0


def test_a_paused_script_keeps_its_files_and_its_links_are_not_followed(converted, tmp_path):
    converted.muster.client.wish(converted.script, "resume")
    finish(converted.muster, converted.script)
    converted.muster.client.export(converted.script, tmp_path / "job.zip")
    with zipfile.ZipFile(tmp_path / "job.zip") as archive:
        files = {Path(name).name: archive.read(name) for name in archive.namelist()}
    before, after = map(int, files["uids.txt"].split())
    assert (before, after in IDS, "link" in files) == (0, True, False)


@pytest.fixture
def unisolated_hash(converted):
    """The hash of a fine-tune before the conversion, which runs only if a selected test uses this fixture."""
    return converted.tuned


def test_a_fine_tune_keeps_its_hash_and_replays(converted, unisolated_hash):
    client = converted.muster.client
    made = client.finetune(converted.shared / "base", converted.shared / "chats.jsonl", team="other", **FINETUNE)
    assert made["preview"]["sample"], made["warnings"]
    assert finish(converted.muster, made["id"]) == unisolated_hash
    client.wait(client.replay(made["id"], 2)["id"], 120)
    assert client.replays(made["id"])["items"][0]["outcome"] == "confirmed"


def test_rewards_run_as_the_team_and_a_replay_reuses_them(converted, tmp_path):
    client = converted.muster.client
    (tmp_path / "rewards.py").write_text(REWARDS)
    (tmp_path / "bonus.txt").write_text("7")
    options = {"objective": "grpo", "reward": [f"{tmp_path}/rewards.py:lucky", "math"], "reward_timeout": 5}
    options |= {"group_size": 2, "global_batch_size": 4, "rollout_batch_size": 4, "max_completion_length": 4}
    made = client.finetune(converted.shared / "base", converted.shared / "chats.jsonl", **options, **FINETUNE)
    finish(converted.muster, job := made["id"])
    metrics = client.job(job)["metrics"]
    assert (int(metrics["logged/uid"]) in IDS, metrics["logged/bonus"], metrics["reward_failures"]) == (True, 7, 0)
    assert any(has_code(row["text"], "reward_timed_out") for row in client.rows(job, "logs"))
    assert [len(row["completions"]) for row in client.rows(job, "rollouts")] == [2, 2]
    client.wait(client.replay(job, 2)["id"], 120)
    assert client.replays(job)["items"][0]["outcome"] == "confirmed"


def test_the_preview_of_a_fine_tune_runs_as_the_team(converted):
    client = converted.muster.client
    data = converted.shared / "chats.jsonl"
    planned = client.finetune(converted.shared / "base", data, dry_run=True, team="other", **FINETUNE)
    assert planned["preview"]["sample"], planned["warnings"]
    write_model(private := converted.installation.home / "private")
    with pytest.raises(MusterError, match="the team must be able to read it"):
        client.finetune(private, data, dry_run=True, team="other")


def test_the_plan_of_a_mixture_is_read_as_the_team(converted):
    options = {"steps": 2, "length": 10, "dry_run": True, "team": "other"}
    model = converted.shared / "base"
    shared, private = (write_source(each / "web", model, 1) for each in (converted.shared, converted.installation.home))
    planned = converted.muster.client.pretrain(model, shared, **options)
    [plan] = planned["preview"]["plan"]["sources"]
    assert (plan["tokens"], "0123456789" in plan["sample"]) == (1000, True)
    for source in (private, private.with_name("absent")):  # the refusal does not show whether a path exists
        with pytest.raises(MusterError, match=pattern("tokens_path_denied")):
            converted.muster.client.pretrain(model, source, **options)


def test_a_package_is_built_as_the_team(converted, tmp_path):
    code = shutil.copytree(NEIGHBOUR, tmp_path / "code")
    (code / "requirements.txt").write_text(".")
    (code / "pyproject.toml").write_text('[build-system]\nrequires = []\nbuild-backend = "b"\nbackend-path = ["."]')
    (code / "b.py").write_text(f"open('{converted.installation.home}/operator.token')")
    job = converted.muster.submit(code, python="requirements.txt", environment={"PIP_NO_INDEX": "1"}, budgets=NO_RETRY)
    reason = converted.muster.client.wait(job, 120)["reason"]
    assert has_code(reason, "isolation_denied")
    assert "operator.token" in reason


def test_an_environment_shares_mindspore_and_keeps_the_hash(converted, tmp_path):
    code = shutil.copytree(TINY, tmp_path / "code")
    (code / "requirements.txt").write_text("numpy\n")
    job = converted.muster.submit(code, python="requirements.txt", environment={"PIP_NO_INDEX": "1"}, ranks=ONE, **LONG)
    assert finish(converted.muster, job) == undisturbed(TINY, **LONG)["weights_sha256"]
    environments = converted.installation.locate_scratch("default") / "environments"
    assert list(environments.glob("*/lib/*/site-packages/mindspore/__init__.py"))
    assert sum(path.lstat().st_size for path in environments.rglob("*")) < 50 << 20


def test_a_team_reads_tokens_with_its_own_keys_and_pauses_during_their_outage(converted):
    muster = converted.muster
    client = muster.client
    parts = [make_documents(300, seed) for seed in range(2)]
    write_output(converted.shared / "tokens", parts)
    with run_moto() as server, FaultProxy(server) as proxy:
        keys = proxy.job_variables()
        write_output(f"s3://{BUCKET}/tokens", parts, keys)
        endpoint = {"AWS_ENDPOINT_URL": keys.pop("AWS_ENDPOINT_URL")}
        for name, value in keys.items():
            client.set_secret(name, value, "other")
        sources = {"shared": str(converted.shared / "tokens"), "remote": f"s3://{BUCKET}/tokens"}
        params = held(converted.shared / "tokens") | {"sources": sources}
        job = muster.submit(TOKENS, team="other", secrets=[*keys], environment=endpoint, params=params)
        wait_step(muster, job, 2)
        proxy.fault = "503"
        (converted.shared / "tokens/held").unlink()
        eventually(lambda: has_code(client.job(job)["reason"], "data_awaited", why=".*503"), 60)
        client.wish(job, "pause")
        eventually(lambda: client.job(job)["phase"] == "WAITING", 60)
        client.wish(job, "resume")
        eventually(lambda: has_code(client.job(job)["reason"], "starting_delayed", why=".*503.*"), 60)
        proxy.fault = None
        local = {"sources": dict.fromkeys(sources, sources["shared"])}
        assert finish(muster, job) == undisturbed(TOKENS, params=local)["weights_sha256"]
    assert client.job(job)["steps_redone"] == 0
    assert [kind for kind in muster.kinds(job) if "FAIL" in kind] == []
    assert len(client.rows(job, "generations")) == 3  # before, for and after the pause


def test_ray_accepts_only_the_certificates_of_its_cluster(converted):
    settings = load_settings(converted.installation.home)
    files = prepare_tls(settings)
    context = ssl.create_default_context(cafile=files["RAY_TLS_CA_CERT"])
    context.set_alpn_protocols(["h2"])

    def is_greeted():
        try:
            plain = socket.create_connection(settings.ray_endpoint, 10)
            with context.wrap_socket(plain, server_hostname="127.0.0.1") as secure:
                return bool(secure.recv(1))
        except (ssl.SSLError, ConnectionError):
            return False

    assert not is_greeted()
    context.load_cert_chain(files["RAY_TLS_SERVER_CERT"])
    assert is_greeted()


def test_a_joining_node_takes_over_isolation_and_tls(converted, environment):
    token = converted.installation.cli("join-token", "create", "node").stdout.split()[0]
    with public_folder() as folder:
        node = Installation(*environment, folder, {"MUSTER_JOIN_TOKEN": token})
        client = converted.muster.client
        join = "join", load_settings(converted.installation.home).url, "--local", folder, "--cpus=1", "--detach"
        try:
            assert "the cluster has --isolation teams" in node.cli(*join, "--isolation=off").stderr
            assert "one uid per team" in (done := node.cli(*join)).stderr, done.stderr
            eventually(lambda: [each["labels"].get("muster/isolation") for each in client.nodes()] == ["teams"] * 2, 60)
        finally:
            node.cli("down")


@pytest.mark.endurance
def test_a_job_on_s3_changes_its_layout_and_resumes_from_its_checkpoint(environment):
    with (
        public_folder() as folder,
        run_moto() as s3,
        Installation(*environment, folder, s3.environment()).running("--isolation=teams") as muster,
    ):
        wait_step(muster, job := muster.submit(SPREAD, **LONG, ranks={"initial": 1}, pace_ms=100), 3)
        muster.client.layout(job, stages=2)
        eventually(lambda: lived(muster, job)[-1]["layout"]["stages"] == 2, 120)
        muster.client.wish(job, "pause")
        eventually(lambda: muster.client.job(job)["phase"] == "WAITING", 60)
        muster.client.wish(job, "resume")
        assert finish(muster, job) == undisturbed(SPREAD, **LONG)["weights_sha256"]
        assert lived(muster, job)[-1]["from_step"] > 3


def test_doctor_warned_about_the_teams_before_the_conversion(converted):
    assert "2 teams share one OS user" in converted.doctor


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("options", "why"),
    [
        (["--team-account=a=root"], "is root"),
        (["--team-account=a=no-such-user"], "lacks"),
        (["--team-account=a=nobody", "--team-account=b=nobody"], "one uid"),
        (["--cgroup=."], "cgroup v2"),
        (["--local=home/inner"], "other users cannot enter"),
    ],
)
def test_a_node_that_cannot_isolate_refuses_to_start(environment, options, why):
    with public_folder() as folder:
        installation = Installation(*environment, folder)
        with pytest.raises(AssertionError, match=why), installation.running("--isolation=teams", *options):
            pass
        assert not (installation.home / "settings.json").exists()
