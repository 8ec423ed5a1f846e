"""The time from a job's submission to its first step, beside the start of a PyTorch process.

Both prepare to train all weights of SmolLM2-135M on one thread. Each of Muster's starts has a new, running service, so
it includes MindSpore's import. The job is submitted as a spec, without the checks of `muster finetune`.
"""

import time
from collections.abc import Iterator
from datetime import datetime
from functools import partial

import numpy as np

from benchmarks.peers.torch_run import PEERS, TIMEOUT, call_torch, prepare_torch
from benchmarks.recipe_jobs import CORES, PLAIN_ADAMW, choose_spec, confine_to_cores, fetch_model, tokenize_text
from benchmarks.repeats import alternate
from benchmarks.report import Json
from benchmarks.scoreboard.model import Request, Result
from benchmarks.service import running
from workers.recipes.finetune import FOLDER

ROUNDS = 2
BATCH_SIZE = 2
LENGTH = 128
STEPS = 100


def time_pytorch(params: Json) -> float:
    """Return the seconds until PyTorch is ready for its first step."""
    launched = time.time()
    [ready_at] = call_torch(PEERS / "transformers_step.py", ("prepare_training", params))
    return float(ready_at - launched)


def time_muster(spec: Json) -> float:
    """Return the seconds until a job trains."""
    with running(CORES) as service:
        submitted = time.time()
        job = service.submit(FOLDER, **spec)
        for status in service.client.watch(job, TIMEOUT.total_seconds(), every=0.5):
            if status["phase"] == "RUNNING":
                [generation] = service.client.rows(job, "generations")
                service.client.cancel(job)
                return datetime.fromisoformat(str(generation["live_at"])).timestamp() - submitted
        raise RuntimeError(service.client.job(job)["reason"])


def measure(request: Request) -> Iterator[Result]:
    """Alternate between the frameworks. Page faults dominate a start, and their cost varies on a virtual machine."""
    confine_to_cores()
    model = fetch_model()
    np.save(data := request.scratch / "tokens.npy", np.array(tokenize_text(model), np.int32))
    params = PLAIN_ADAMW | {"model": str(model), "data": str(data), "lora": 0, "length": LENGTH}
    spec = choose_spec(params, BATCH_SIZE, STEPS)
    prepare_torch()
    runs = alternate({"PyTorch": partial(time_pytorch, params), "Muster": partial(time_muster, spec)}, ROUNDS)
    yield Result("startup", runs["Muster"], {"PyTorch": runs["PyTorch"]})
