"""Generation throughput, compared with transformers. As a script, it times Muster on a folder and a thread count."""

import json
import os
import subprocess
import sys
import time
from functools import partial
from pathlib import Path

from benchmarks.finetuning.throughput import CORES
from benchmarks.finetuning.workload import PEERS, TIMEOUT, Workload
from benchmarks.peers.torch_run import run_torch
from benchmarks.repeats import alternate, count_rounds
from benchmarks.report import Json, Report, median
from benchmarks.service import Service
from service.settings import ROOT
from workers.inference.chat_tokenizer import ChatTokenizer
from workers.inference.decoding import generate_tokens
from workers.inference.folder import ModelFiles
from workers.inference.sampling import TokenSampling
from workers.text.prompts import Prompt

CHAT = [{"role": "user", "content": "Write a story about a lighthouse keeper."}]
NEW_TOKENS = 128
MIN_RATIO = 0.7


def compare_generation(service: Service, workload: Workload, report: Report) -> None:
    """Report new tokens per second at each thread count."""
    for threads in (1, CORES):
        sides = {run: partial(run, workload.model, threads) for run in (run_muster, run_transformers)}
        own, peer = alternate(sides, count_rounds(workload.is_full)).values()
        ours = NEW_TOKENS / median([run["seconds"] for run in own])
        theirs, dtype = max((NEW_TOKENS / median([run[key]["seconds"] for run in peer]), key) for key in peer[0])
        name = f"generation with --threads {threads}"
        ratio = ours / theirs
        report.row(f"{name}: tokens/s (baseline in {dtype})", ours, theirs, ratio)
        report.goal(f"{name}: at least {MIN_RATIO} × transformers' tokens/s", ratio, ratio >= MIN_RATIO)
        equal = sum(one == other for one, other in zip(own[0]["tokens"], peer[0]["fp32"]["tokens"], strict=True))
        report.goal(f"{name}: {NEW_TOKENS} greedy tokens equal transformers' in fp32", equal, equal == NEW_TOKENS)


def run_muster(model: Path, threads: int) -> Json:
    """Time Muster in a new process, because the thread count is set once."""
    command = [sys.executable, "-m", __name__, str(model), str(threads)]
    environment = os.environ | {"GLOG_v": "3"}
    return dict(json.loads(subprocess.check_output(command, cwd=ROOT, env=environment)))


def run_transformers(model: Path, threads: int) -> Json:
    """Return transformers' result for each dtype."""
    arguments = f"--model={model}", f"--chat={json.dumps(CHAT)}", f"--tokens={NEW_TOKENS}", f"--threads={threads}"
    return run_torch(str(PEERS / "generate_tokens.py"), 1, arguments, TIMEOUT)


def time_generation(folder: Path, threads: int) -> Json:
    """Return the new tokens, and the seconds for them and the prompt, after a warm-up."""
    from workers.inference.model import LanguageModel, start_runtime  # loads MindSpore

    start_runtime(threads)
    model = LanguageModel(ModelFiles(folder))
    prompt = ChatTokenizer(folder).encode(Prompt(CHAT))
    list(generate_tokens(model, prompt, TokenSampling(2)))
    began = time.perf_counter()
    tokens = list(generate_tokens(model, prompt, TokenSampling(NEW_TOKENS)))
    return {"seconds": time.perf_counter() - began, "tokens": tokens}


if __name__ == "__main__":
    print(json.dumps(time_generation(Path(sys.argv[1]), int(sys.argv[2]))))
