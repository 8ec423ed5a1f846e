"""Token files, faults and reference runs for the comparison of branches with the same schedules run from step 0."""

import json
import os
import signal
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
from safetensors.numpy import save_file

from api.client import Client
from api.responses import TERMINAL_PHASES
from tests.support.datasets import tiny_chat_model
from tests.support.eventually import eventually
from tests.support.fork_servers import SERVERS
from tests.support.messages import has_code
from tests.support.servers.s3_server import BUCKET, FaultProxy, S3Server
from workers.local import run_local
from workers.numerics.permutation import Permutation
from workers.recipes.finetune import FOLDER
from workers.recipes.finetune.option_groups.training import KERNEL_VERSION
from workers.tokens.locations import open_location
from workers.tokens.megatron import MegatronWriter

Json = dict[str, Any]
LENGTH = 8
MICRO_BATCH = 16
BATCH = 32
STEP_TOKENS = BATCH * LENGTH
END_TOKEN = 1
CONFIG = {"model_type": "qwen3", "vocab_size": 64, "hidden_size": 16, "intermediate_size": 32, "head_dim": 8}
CONFIG |= {"num_hidden_layers": 1, "num_attention_heads": 2, "num_key_value_heads": 2}
SAMPLES = {"web": 340, "code": 70, "math": 90}
"""Every source has several epochs. A rank reads 256 samples ahead, so it still needs S3 after its first steps."""
HARD_SAMPLES = 480
HARD_TOKENS = range(CONFIG["vocab_size"], tiny_chat_model.VOCABULARY - 1)
BAD_TOKEN = HARD_TOKENS.stop
SECRETS = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
STALL_SECONDS = 1.0
TIMEOUT_SECONDS = 240


def write_sources(folder: Path, server: S3Server) -> None:
    """Write each source as two of Megatron's file pairs, both into a folder and into the bucket."""
    random = np.random.default_rng(0)
    for name, samples in SAMPLES.items():
        for part in range(2):
            tokens = random.integers(END_TOKEN + 1, CONFIG["vocab_size"], samples // 2 * LENGTH)
            write_part(tokens, f"{name}/part-{part}", server, folder)


def write_part(tokens: np.ndarray, name: str, server: S3Server, folder: Path | None = None) -> None:
    """Write documents of five tokens into the bucket, and optionally into a folder."""
    tokens[4::5] = END_TOKEN
    for root in filter(None, (folder, f"s3://{BUCKET}/tokens")):
        with MegatronWriter("uint16") as writer:
            writer.add_documents(tokens, [5] * (len(tokens) // 5))
            writer.publish(open_location(f"{root}/{name}", server.job_variables()))


def write_hard_source(folder: Path, server: S3Server, bad_draw: int) -> None:
    """Write the source `hard` for the model of `write_model`. The sample of one draw has the bad token."""
    tokens = np.random.default_rng(1).choice(HARD_TOKENS, HARD_SAMPLES * LENGTH + 5)
    begin = Permutation(HARD_SAMPLES, 0, "hard", 0)[bad_draw] * LENGTH
    tokens[begin + 1 : begin + 3] = BAD_TOKEN  # an end token may replace one
    write_part(tokens, "hard/part-0", server, folder)


def write_model(folder: Path) -> Path:
    """Write a model that finds the hard tokens unlikely, and whose activations overflow at the bad token."""
    weights = tiny_chat_model.create_weights()
    table = weights["model.embed_tokens.weight"]
    head = table / 10
    table[:, 0] = 20  # this feature is constant, so its column of the head is a bias
    head[HARD_TOKENS.start :, 0] = -6
    table[BAD_TOKEN] = np.finfo(np.float32).max
    weights |= {"lm_head.weight": head, "model.norm.weight": np.ones(tiny_chat_model.WIDTH, np.float32)}
    folder.mkdir()
    save_file(weights, folder / "model.safetensors")
    (folder / "config.json").write_text(json.dumps(tiny_chat_model.CONFIG | {"tie_word_embeddings": False}))
    return folder


def locate(*names: str) -> dict[str, str]:
    """Return the URLs of sources."""
    return {name: f"s3://{BUCKET}/tokens/{name}" for name in names}


def submit_parent(client: Client, proxy: FaultProxy, model: Json | Path, *others: str, **options: Any) -> str:
    """Submit a job that trains on web, code and other sources from the bucket, on two ranks."""
    variables = proxy.job_variables()
    for name in SECRETS:
        client.set_secret(name, variables[name])
    options |= {"length": LENGTH, "global_batch_size": BATCH, "micro_batch_size": MICRO_BATCH, "ranks": 2}
    options |= {"end_token": END_TOKEN, "s3_endpoint": variables["AWS_ENDPOINT_URL"]}
    return client.pretrain(model, locate("web", "code", *others), **options)["id"]


def train_reference(folder: Path, steps: int, params: Json, execution: str = "blocks") -> str:
    """Return the hash of an undisturbed run from step 0 on one rank, without the service and from local files."""
    names = {"web", "code"}.union(*params.get("phases", {}).values())
    params = params | {"objective": "pretrain", "length": LENGTH, "end_token": END_TOKEN, "kernels": KERNEL_VERSION}
    params["sources"] = {name: str(folder / name) for name in names}
    spec = {"program": "program:build", "execution": execution, "conformance": "off", "steps": steps, "params": params}
    spec |= {"shards": BATCH // MICRO_BATCH, "shard_batch": MICRO_BATCH, "on_anomaly": "skip"}
    with TemporaryDirectory() as scratch:
        return run_local(spec, FOLDER, 1, Path(scratch), servers=SERVERS).result.weights_sha256


@dataclass(frozen=True)
class Disturbed:
    """A running job. Each fault returns once it has taken effect, and fails if the job ends before that."""

    client: Client
    job: str
    proxy: FaultProxy

    def wait_until(self, is_reached: Callable[[Json], object]) -> Json:
        def check() -> Json | None:
            status = self.client.job(self.job)
            assert status["phase"] not in TERMINAL_PHASES, f"ended at step {status['step']}: {status['reason']}"
            return status if is_reached(status) else None

        return eventually(check, TIMEOUT_SECONDS)

    def wait_for_step(self, after: int = 0, generation: int = 0) -> Json:
        """Wait until a generation after `generation` trains beyond a step."""
        return self.wait_until(
            lambda status: status["phase"] == "RUNNING" and status["generation"] > generation and status["step"] > after
        )

    def cut_off_s3(self) -> None:
        """Drop all connections to S3 until the ranks have used what they have prefetched."""
        reached_at: dict[int, float] = {}

        def is_stalled(status: Json) -> bool:
            seconds = time.monotonic() - reached_at.setdefault(status["step"], time.monotonic())
            return seconds > STALL_SECONDS and has_code(status["reason"], "data_awaited")

        self.proxy.fault = "down"
        try:
            needed = self.wait_until(is_stalled)["step"]
        finally:
            self.proxy.fault = None
        self.wait_for_step(needed)

    def kill_rank(self) -> None:
        status = self.client.job(self.job)
        rows = eventually(lambda: self._list_ranks(status["generation"]), TIMEOUT_SECONDS)
        os.kill(rows[-1]["pid"], signal.SIGKILL)
        self.wait_until(lambda now: now["faults"] > status["faults"])
        self.wait_for_step(status["step"], status["generation"])

    def scale(self, ranks: int) -> None:
        self.client.scale(self.job, ranks)
        self.wait_for_ranks(ranks)

    def wait_for_ranks(self, ranks: int) -> None:
        self.wait_until(lambda status: status["phase"] == "RUNNING" and status["ranks"] == ranks)

    def change_layout(self, **layout: int) -> None:
        before = self.client.job(self.job)
        self.client.layout(self.job, **layout)
        degrees = {"tensor": 1, "stages": 1, "weights": 1} | layout
        changed = self.wait_until(lambda status: degrees.items() <= status["spec"]["layout"].items())
        self.wait_for_step(changed["step"], before["generation"])

    def finish(self) -> str:
        """Return the hash of the final weights."""
        ended = self.client.wait(self.job, TIMEOUT_SECONDS)
        assert ended["phase"] == "SUCCEEDED", ended["reason"]
        return ended["result"]["weights_sha256"]

    def _list_ranks(self, generation: int) -> list[Json]:
        return [row for row in self.client.rows(self.job, "ranks") if row["generation"] >= generation and row["pid"]]
