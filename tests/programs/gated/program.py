"""A small regression that files in `params.folder` control, on a storage that behaves as an object store.

`gate` holds the step after which the ranks wait. While `outage` exists, all storage requests fail, and while
`generating` exists, sample generation continues. Each rank writes its step to `at-HOST`, and creates
`waits-STEP` when it waits for a checkpoint during an outage.
"""

import time
from pathlib import Path
from types import SimpleNamespace

import numpy as np
from mindspore import nn

from workers.common.errors import StorageUnavailable
from workers.common.messages.reason import NOTHING
from workers.common.storage.checkpoints import checkpoint, staging
from workers.common.storage import retrying
from workers.common.storage.folder import FolderStorage
from workers.common.storage.checkpoints.verifying import find
from workers.rank.features import completions
from workers.rank.generation import Generation
from workers.rank.trainer import Trainer


def install_store(folder):
    locate, open_storage = FolderStorage._path, retrying.open_storage

    def locate_unless_down(storage, prefix):
        if (folder / "outage").exists():
            raise StorageUnavailable("503")
        return locate(storage, prefix)

    def note_wait(generation):
        if (folder / "outage").exists():
            (folder / f"waits-{generation.rank_state.state.step}").touch()
        wait_saved(generation)

    wait_saved, Generation.wait_saved = Generation.wait_saved, note_wait
    FolderStorage._path = locate_unless_down
    FolderStorage.is_remote = True
    retrying.open_storage = lambda root: retrying.RetryingStorage(open_storage(root))
    retrying.RETRY_SECONDS = checkpoint.RETRY_SECONDS = retrying.MAX_POLL_SECONDS = 0.02
    checkpoint.MAX_WAIT_SECONDS = 0.01
    staging.STAGING_BYTES = 2000  # the first copy fits in memory, and the others go to the disk


def install_gate(folder):
    run_step = Trainer._run_step

    def wait_and_step(trainer):
        rank_state = trainer.rank_state
        (folder / f"at-{rank_state.work.host}").write_text(str(rank_state.state.step))
        while rank_state.state.step >= int((folder / "gate").read_text()):
            time.sleep(0.01)
        return run_step(trainer)

    Trainer._run_step = wait_and_step


def install_generation(folder):
    enter = Trainer._enter

    def enter_with_prompts(trainer):
        enter(trainer)
        object.__setattr__(trainer.rank_state.engine.model.program, "export", SimpleNamespace(eval_prompts="prompts"))

    def generate(request, poll):
        while (folder / "generating").exists():
            (folder / f"generates-{request.step}").touch()
            poll()
            time.sleep(0.01)
        saved = find(FolderStorage(Path(request.work.storage)), request.work.job, request.step)
        return [{"checkpoint": saved.step}], NOTHING

    Trainer._enter = enter_with_prompts
    completions.generate_completions = generate


def build(ctx):
    if folder := ctx.params.get("folder"):
        install_store(Path(folder))
        install_gate(Path(folder))
    if ctx.params.get("generates"):
        install_generation(Path(folder))
    if "copies" in ctx.params:
        from workers.common.storage.checkpoints import copies

        copies.MAX_COPIES = ctx.params["copies"]
    x = np.random.default_rng(0).normal(size=(240, 8)).astype(np.float32)
    y = x[:, :1].copy()
    validation = x[:16].copy(), y[:16].copy()
    x[ctx.params.get("bad", [])] = np.nan
    return ctx.Program(
        network=nn.SequentialCell(nn.Dense(8, 8, activation="tanh"), nn.Dense(8, 1)),
        loss=nn.MSELoss(),
        dataset=(x, y),
        evaluate=ctx.Evaluation(validation),
        optimizer=lambda parameters: nn.Adam(parameters, 0.01),
    )
