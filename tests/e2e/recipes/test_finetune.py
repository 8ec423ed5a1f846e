"""`muster finetune`, then `muster export`, on a real service."""

import json
import os
import subprocess
from contextlib import chdir, suppress
from pathlib import Path

import numpy as np
import psutil
import pytest
from safetensors.numpy import load_file

from api.client import Client
from benchmarks.peers.torch_run import FOR_EXPORTS, install_packages
from tests.support.datasets.tiny_chat_model import create_weights, write_chats, write_model
from tests.support.eventually import eventually
from tests.support.messages import has_code
from tests.support.servers.mock_hub import replace_hub_variables, serve_hub
from tests.support.service_fixture import cli, invoke
from tests.unit.workers.tokens.tokenizing.local import read_documents

pytestmark = [pytest.mark.ray, pytest.mark.mindspore]
PROMPTS = ["Q1", "你好"]
MAX_NEW_TOKENS = "128"
"""The limit of the answers that a job records."""


@pytest.fixture(autouse=True)
def workspace(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_model(tmp_path / "base")
    write_chats(tmp_path / "chats.jsonl")


def run(home, line, runner=cli):
    ended = runner(home, *line.split())
    assert ended.returncode == 0, ended.stdout + ended.stderr
    return ended.stdout


def test_two_commands_give_a_fine_tuned_model(muster, tmp_path):
    planned = run(muster.home, "finetune base chats.jsonl --lora 2 --dry-run --json", invoke)
    job = run(muster.home, "finetune base chats.jsonl --lora 2 --ranks 2").split()[0]
    run(muster.home, f"export {job} my-model --format hf")

    base = create_weights()
    tuned = load_file("my-model/model.safetensors")
    assert tuned.keys() == base.keys()
    updates = {name: tuned[name] - base[name] for name in base if (tuned[name] != base[name]).any()}
    ranks = {name.split(".")[-2]: np.linalg.matrix_rank(update, tol=1e-6) for name, update in updates.items()}
    assert ranks == {"q_proj": 2, "v_proj": 2}
    assert (tmp_path / "my-model" / "tokenizer.json").is_file()
    summary, _, steps = (note["text"] for note in json.loads(planned)["preview"]["notes"])
    assert has_code(steps, "finetune_steps", steps=muster.client.job(job)["step"])
    assert any(summary in event["text"] for event in muster.client.rows(job, "events"))


@pytest.fixture(scope="module", params=["tensor", pytest.param("pipeline", marks=pytest.mark.endurance)])
def lora_jobs(request, muster, tmp_path_factory):
    """A LoRA job on one rank, and the same job on two ranks, which records its answers to `PROMPTS`."""
    folder = tmp_path_factory.mktemp("lora")
    write_model(folder / "base", architectures=["LlamaForCausalLM"])  # peft selects its class by this
    write_chats(folder / "chats.jsonl")
    (folder / "prompts.txt").write_text("\n".join(PROMPTS))
    common = "finetune base chats.jsonl --lora 2 --lora-head --parts 2 --steps 6 --lr 0.1 --set execution=eager"
    with chdir(folder):
        plain = run(muster.home, f"{common} --detach", invoke)
        job = run(muster.home, f"{common} --eval-prompts prompts.txt --ranks 2 --{request.param}-parallel 2", invoke)
    return plain.split()[0], job.split()[0]


def test_recorded_answers_are_those_of_the_checkpoints_and_keep_the_hash(muster, tmp_path, lora_jobs):
    plain, job = lora_jobs
    (tmp_path / "prompts.txt").write_text("\n".join(PROMPTS))
    results = [muster.client.wait(each)["result"] for each in (plain, job)]
    assert results[0]["weights_sha256"] == results[1]["weights_sha256"]

    first, last = muster.client.rows(job, "answers")
    assert [(row["step"], row["error"]) for row in (first, last)] == [(0, ""), (6, "")]
    assert first["answers"] != last["answers"]
    output = run(muster.home, f"generate {plain} prompts.txt --base --json --max-new-tokens {MAX_NEW_TOKENS}")
    answers = [json.loads(line) for line in output.splitlines()]
    assert [item.pop("is_base") for item in answers] == [False, True] * 2
    assert (answers[1::2], answers[::2]) == (first["answers"], last["answers"])


def test_transformers_and_peft_load_the_exports_and_give_the_recorded_answers(muster, lora_jobs):
    _, job = lora_jobs
    muster.client.export_model(job, "hf", "hf")
    with pytest.warns(UserWarning, match="modules_to_save"):  # vLLM refuses the trained head
        muster.client.export_model(job, "peft", "peft")
    script = Path(__file__).with_name("transformers_answers.py")
    command = [install_packages(FOR_EXPORTS), "-I", script, "hf", "peft", MAX_NEW_TOKENS, *PROMPTS]
    ended = subprocess.run(command, env=os.environ | {"HF_HUB_OFFLINE": "1"}, capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr

    base, tuned = ([item["answer"] for item in row["answers"]] for row in muster.client.rows(job, "answers"))
    assert all(before != after for before, after in zip(base, tuned, strict=True))
    found = json.loads(ended.stdout)
    assert found.pop("logits_error") < 1e-4
    assert found == {"bad_keys": [], "hf": tuned, "peft": tuned}


@pytest.mark.endurance
def test_a_rescale_or_a_pause_does_not_wait_for_the_answers(muster, tmp_path):
    (tmp_path / "prompts.txt").write_text("Q1\n")
    client = muster.client
    job = client.finetune("base", "chats.jsonl", steps=4, max_ranks=2, eval_prompts="prompts.txt")["id"]

    def find_process():
        pids = [rank["pid"] for rank in client.rows(job, "ranks") if rank["pid"]]
        with suppress(psutil.NoSuchProcess):
            return [x for pid in pids for x in psutil.Process(pid).children() if "workers.inference" in x.cmdline()]

    for interrupt in (lambda: client.scale(job, 2), lambda: run(muster.home, f"pause {job}")):
        process = eventually(find_process, 180)[0]
        process.suspend()
        interrupt()
        process.wait(100)
    run(muster.home, f"resume {job}")
    assert client.wait(job)["phase"] == "SUCCEEDED"
    assert [(row["step"], len(row["answers"])) for row in client.rows(job, "answers")] == [(0, 1), (4, 1)]


@pytest.mark.endurance
def test_a_hub_dataset_a_folder_and_a_file_give_one_hash_also_after_the_hub_has_changed(tmp_path, monkeypatch):
    home = tmp_path / "m"
    lines = (tmp_path / "chats.jsonl").read_bytes().splitlines(keepends=True)
    files = {"train-1.jsonl": b"".join(lines[:9]), "train-2.jsonl": b"".join(lines[9:]), "test.jsonl": lines[0]}
    files["README.md"] = b"---\nconfigs: [{config_name: main}]\n---"
    (tmp_path / "qa").mkdir()
    for name, content in files.items():
        (tmp_path / "qa" / name).write_bytes(content)
    (tmp_path / "part.jsonl").write_bytes(b"".join(lines[2:15]))
    replace_hub_variables(monkeypatch, HF_HOME=tmp_path / "cache")
    split = "--dataset-config main --split train[10%:75%] --eval-split test"
    with serve_hub() as hub:
        hub.push("datasets/acme/qa", files)
        run(home, f"up --cpus 2 --hub {hub.url}")
        try:
            job = run(home, f"finetune base acme/qa {split} --steps 4 --ranks 2").split()[0]
            hub.push("datasets/acme/qa", files | {"train-1.jsonl": b"".join(lines[9:])})
            run(home, f"clone {job} --follow")
            run(home, f"finetune base qa {split} --steps 4")
            run(home, "finetune base part.jsonl --validation-data qa/test.jsonl --steps 4")
            with Client.of_home(home) as client:
                hashes = [each["result"]["weights_sha256"] for each in client.jobs()]
            hub.push("datasets/acme/web", {"train.csv": b"text\na\nbb\nccc\n"})
            run(home, "tokenize acme/web --split train[1:] --tokenizer base --output tokens")
        finally:
            run(home, "down")
    assert hashes == hashes[:1] * 4
    assert [len(document) for document in read_documents(tmp_path / "tokens")] == [3, 4]


@pytest.mark.endurance
def test_ranks_download_from_the_operators_mirror_and_retry_after_an_outage(tmp_path, monkeypatch):
    home = tmp_path / "m"
    files = {path.name: path.read_bytes() for path in (tmp_path / "base").iterdir()}
    files["LICENSE"] = b"terms"
    replace_hub_variables(monkeypatch, HF_HOME=tmp_path / "cache", HF_TOKEN="granted")
    run(home, "example finetune")
    planned = run(home, "finetune base chats.jsonl --lora 2 --dry-run --json")
    (tmp_path / "finetune" / "job.yaml").write_text(json.dumps(json.loads(planned)["spec"]))
    with serve_hub() as hub:
        commit = hub.push("acme/base", files)
        hub.tokens["acme/base"] = "granted"
        hub.outages = 1
        run(home, f"up --cpus 2 --hub {hub.url}")
        try:
            first = run(home, "submit finetune --set params.model=acme/base --follow")
            second = run(home, "finetune acme/base chats.jsonl --lora 2 --ranks 2")
            run(home, f"export {second.split()[0]} my-model --format hf")
            with Client.of_home(home) as client:
                one, two = (job["result"]["weights_sha256"] for job in client.jobs())
                events = client.rows(first.split()[0], "events")
        finally:
            run(home, "down")
    assert one == two
    assert any(has_code(event["text"], "hub_unavailable") for event in events)
    assert sorted(hub.downloads) == sorted(files)
    assert hub.xet.requests == []
    assert (tmp_path / "my-model" / "LICENSE").read_bytes() == b"terms"
    assert commit in (tmp_path / "my-model" / "muster.json").read_text()
