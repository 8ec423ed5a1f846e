"""GRPO on a tiny model with rewards that are random, hang, crash and kill their rank. It is audited and verified."""

import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from api.client import Client
from tests.support.datasets.tiny_chat_model import write_model

Json = dict[str, Any]
TIMEOUT_SECONDS = 600
REWARDS = '''
import os, random, signal, time

import psutil

draw = random.SystemRandom().random  # no seed repeats it


def lucky(completions, log_metric, **kwargs):
    log_metric("loss", 7)
    return [draw() for _ in completions]


def flaky(completions, completion_ids, trainer_state, fault_rate, marker, **kwargs):
    """Each of the first steps has one kind of fault, and any call may have a random one."""
    step = trainer_state.global_step if len(completions) == 4 else None
    if step == 3:
        kill_rank_once(marker[0])
    if step == 1 or draw() < fault_rate[0] / 3:
        time.sleep(600)
    if step == 2 or draw() < fault_rate[0]:
        os.kill(os.getpid(), signal.SIGKILL)
    if trainer_state.global_step == 0 and any(ids[0] % 2 for ids in completion_ids):
        raise ValueError("an odd token")
    return [draw() for _ in completions]


def kill_rank_once(marker):
    try:
        os.mkdir(marker)
    except FileExistsError:
        return
    psutil.Process().parent().parent().kill()
    time.sleep(600)
'''


@dataclass(frozen=True)
class Outcome:
    """The ended job, and what became of its rewards and checks."""

    job: Json
    causes: list[str]
    """Why its generations ended."""
    event_kinds: set[str]
    missing_rewards: int
    verification: str


def submit_flaky_job(client: Client, folder: Path, steps: int, fault_rate: float) -> str:
    """Submit a job in which each of two ranks scores four completions per step, and every step is audited."""
    columns = {"fault_rate": fault_rate, "marker": str(folder / "killed")}
    rows = [{"prompt": [{"role": "user", "content": f"Q{number}"}], **columns} for number in range(12)]
    (folder / "prompts.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    (folder / "rewards.py").write_text(REWARDS)
    options: Json = {"objective": "grpo", "reward": [f"{folder}/rewards.py:{name}" for name in ("lucky", "flaky")]}
    options |= {"reward_timeout": 1, "group_size": 2, "global_batch_size": 8, "micro_batch_size": 4}
    options |= {"max_completion_length": 4, "validation": 0, "steps": steps, "ranks": 2}
    options["overrides"] = ["audit=1", "execution=eager", "ranks.min=1"]
    job: str = client.finetune(write_model(folder / "base"), folder / "prompts.jsonl", **options)["id"]
    return job


def run_flaky_job(client: Client, folder: Path, steps: int, fault_rate: float) -> Outcome:
    """Train, and verify all steps on one rank."""
    job = client.wait(submit_flaky_job(client, folder, steps, fault_rate), TIMEOUT_SECONDS)
    name = job["id"]
    for replay in client.verify(name) if job["phase"] == "SUCCEEDED" else ():
        client.wait(replay["id"], TIMEOUT_SECONDS)
    return Outcome(
        dict(job),
        [row["cause"] for row in client.rows(name, "generations") if row["cause"]],
        {event["kind"] for event in client.rows(name, "events")},
        int(sum(point["value"] for point in client.rows(name, "metrics", name="reward_failures"))),
        client.replays(name)["verification"]["outcome"],
    )
