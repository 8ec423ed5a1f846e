"""Prints the greedy tokens and logits of the named models and adapters of greedy.json, for test_generation.py.

The key "threads" describes the thread pools.
"""

import json
import sys
from pathlib import Path

import psutil
from mindspore import Tensor, ops
from threadpoolctl import threadpool_info

from tests.support.eventually import eventually
from workers.inference import model
from workers.inference.decoding import generate_tokens
from workers.inference.folder import ModelFiles
from workers.inference.sampling import TokenSampling

FOLDER = Path(__file__).parent


def generate(name, prompt, count):
    base, is_adapter, _ = name.partition("+")
    loaded = model.LanguageModel(ModelFiles(FOLDER / base, FOLDER / "adapters" / base if is_adapter else None))
    tokens = list(generate_tokens(loaded, prompt, TokenSampling(count)))
    logits = [float(loaded.compute_logits(prompt + tokens[:index]).max()) for index in range(count)]  # after a reset
    layers = {type(layer).__name__: is_in_numpy(loaded._runner, layer) for layer in loaded._decoder._cell.layers}
    return {"tokens": tokens, "logits": logits, "runs_in_numpy": layers}


def is_in_numpy(runner, layer):
    called = {id(cell) for _, cell in layer.cells_and_names()} & {view.key for view in runner.views if view._function}
    return all(runner.has_form(cell) for _, cell in layer.cells_and_names() if id(cell) in called)


def describe_threads():
    """Return NumPy's thread count, and the CPU seconds of MindSpore's pool after an operator that wakes it."""
    threads = map(psutil.Process, (thread.id for thread in psutil.Process().threads()))
    [worker] = (thread for thread in threads if thread.name().startswith(("ActorThread", "KernelThread")))
    schedule = Path(f"/proc/self/task/{worker.pid}/schedstat")
    before = int(schedule.read_text().split()[0])
    ops.minimum(Tensor([1]), 0)
    eventually(lambda: worker.status() == psutil.STATUS_SLEEPING)
    [blas] = (pool["num_threads"] for pool in threadpool_info() if "numpy" in pool["filepath"])
    return {"blas": blas, "pool_seconds": (int(schedule.read_text().split()[0]) - before) / 1e9}


if __name__ == "__main__":
    model.start_runtime(2)
    model.PREFILL_CHUNK = 7  # the second chunk of the prompt attends to the cache
    cases = json.loads((FOLDER / "greedy.json").read_text())
    found = {name: generate(name, cases[name]["prompt"], len(cases[name]["tokens"])) for name in sys.argv[1:]}
    json.dump(found | {"threads": describe_threads()}, sys.stdout)
