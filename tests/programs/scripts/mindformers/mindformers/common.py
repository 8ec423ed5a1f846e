import json
import os
import shutil
import sys
import time
from pathlib import Path

import mindspore as ms

RANK = int(os.environ["RANK_ID"])
RANKS = int(os.environ["RANK_SIZE"])


class State:
    """A weight that depends on the initial weight, the optimizer state and every sample."""

    weight = 0
    moment = 0

    def update(self, samples):
        self.moment = (3 * self.moment + sum(samples)) % 10007
        self.weight = (5 * self.weight + self.moment) % 10007

    def load(self, path, has_optimizer):
        """Load a file, or the first one in a folder. Return the step to continue from."""
        path = Path(path)
        saved = json.loads((path if path.is_file() else min(path.glob("*.safetensors"))).read_text())
        self.weight = saved["weight"]
        self.moment = saved["moment"] if has_optimizer else 0
        return saved["step"] if has_optimizer else 0

    def dump(self, path, step):
        path.write_text(json.dumps(vars(self) | {"step": step}))

    def write_result(self):
        if RANK == 0:
            Path("result.txt").write_text(str(self.weight))


def point(name, rank=0):
    """Wait here if the test wants to interrupt the run."""
    if rank == RANK and name == os.environ.get("FAULT_POINT"):
        os.mkdir(os.environ["FAULT_GATE"])
        while os.path.exists(os.environ["FAULT_GATE"]):
            time.sleep(0.01)
        attempt = sys.modules["muster.script"]._listener._attempt
        while attempt.channel.newest_plan() == attempt.plan.generation:  # so that a pause takes effect after this step
            time.sleep(0.01)


def barrier():
    if RANKS > 1:
        ms.ops.AllReduce()(ms.Tensor([0.0])).asnumpy()


def replace_json(path, value):
    path.with_suffix(".tmp").write_text(json.dumps(value))
    path.with_suffix(".tmp").replace(path)


def save_iteration(root, step, state, previous_step):
    """Save in the new format, and keep one checkpoint of this run."""
    folder = Path(root, f"iteration_{step:08d}")
    if RANK == 0:
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
        replace_json(folder / "common.json", {"global_step": step})
    point(f"save-{step}")
    barrier()
    state.dump(folder / f"net-model-{RANK:07d}-{RANKS:07d}.safetensors", step)
    barrier()
    if RANK == 0:
        Path(root, "latest_checkpointed_iteration.txt").write_text(str(step))
        shutil.rmtree(Path(root, f"iteration_{previous_step:08d}"), ignore_errors=True)


def save_legacy(root, step, state, previous_step):
    """Save in the legacy format, which deletes the previous file first. Return the file's name."""
    folder = Path(root, f"rank_{RANK}")
    folder.mkdir(parents=True, exist_ok=True)
    (folder / f"net_rank_{RANK}-{previous_step}_1.safetensors").unlink(missing_ok=True)
    if RANK and RANK == RANKS - 1:
        barrier()  # rank 0 has completed its part
    point(f"save-{step}", RANKS - 1)
    name = f"net_rank_{RANK}-{step}_1.safetensors"
    state.dump(folder / name, step)
    return name
