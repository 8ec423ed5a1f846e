"""Hooks in the graph trainer and the PyNative trainer of MindFormers.

They see the configuration that MindFormers has built from its files and options. Until the job has a checkpoint, it
starts as that says. Before the first step, the trainer's real position is compared with the expected one.
"""

import sys
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from types import ModuleType
from typing import Any, NoReturn

import msgspec

from workers.common.errors import ProgramError, StorageError
from workers.common.jobfolder.mindformers import LINKS_FOLDER, is_mindformers_command
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.compute.script.model import observe_train
from workers.compute.script.running import after_import
from workers.script.agreement import Gather, are_equal
from workers.script.attempt import Attempt
from workers.script.mindformers import settings
from workers.script.mindformers.checkpoints import Linker, Saved, find_newest
from workers.script.snapshots import resume_folder
from workers.script.training import Training
from workers.script.workspace import read_reached_step
from workers.snapshot.files import FileTracker


class Run(msgspec.Struct, frozen=True):
    """What a run of the trainer has derived from its configuration. The job's first one is stored."""

    save_path: str
    is_legacy: bool
    ranks: int
    global_batch: int
    steps_total: int
    epoch_steps: int
    """It may depend on the number of replicas, whose shards are padded to one length."""
    data_offset: int
    """The data position minus the step."""
    rank_limit: str
    """The setting because of which a checkpoint loads only on the number of ranks that saved it."""
    has_resume_training: bool = False
    """MindFormers turns `resume_training` off if `load_checkpoint` is an empty folder."""
    saved_step: int = 0
    """The step of the checkpoint that the job has last announced."""


class MindFormers:
    """One rank's hooks."""

    def __init__(self, attempt: Attempt, training: Training, files: FileTracker, gather: Gather) -> None:
        self._attempt = attempt
        self._training = training
        self._files = files
        self._gather = gather
        self._ranks = len(attempt.plan.members)
        self._key = f"{resume_folder(attempt.work.job)}/mindformers.json"
        self._first: Run | None = None
        self._saved: Saved | None = None
        self._linker: Linker | None = None
        self._is_resized = False
        self._has_noted_local_folder = False

    def install(self) -> None:
        """Hook `run_mindformer.py`, unless the job chooses how it resumes, or has trained without these hooks."""
        attempt = self._attempt
        if attempt.work.resume != "auto" or not is_mindformers_command(attempt.work.script):
            return
        if stored := attempt.storage.read(self._key):
            self._first = msgspec.json.decode(stored, type=Run)
            self._saved = find_newest(self._locate_links(self._first), is_legacy=self._first.is_legacy)
        elif attempt.start.number or read_reached_step(attempt):
            return
        if (first := self._first) and first.saved_step > (self._saved.step if self._saved else 0):
            self._announce(
                "note", Reason.of("mindformers_checkpoint_missing", step=first.saved_step, path=first.save_path)
            )
        if self._first and self._saved and self._first.rank_limit and self._saved.ranks != self._ranks:
            self._refuse(self._describe_limit(self._first, self._saved.ranks))
        after_import("mindformers.core.context", self._hook_graph_trainer)
        after_import("mindformers.pynative.trainer", self._hook_pynative_trainer)

    def _hook_graph_trainer(self, module: ModuleType) -> None:
        build_context = module.build_context

        def configure_and_build(config: Any) -> Any:
            is_training = config.get("run_mode") in ("train", "finetune")
            # Without sink mode, Muster's own checkpoints resume the trainer, and they are more frequent.
            if is_training and not self._attempt.has_hooks and config.runner_config.sink_mode:
                self._configure_graph_trainer(config)
                observe_train(lambda arguments, cells: self._begin_graph_training(config, arguments, cells))
            return build_context(config)

        vars(module)["build_context"] = configure_and_build

    def _configure_graph_trainer(self, config: Any) -> None:
        self._attempt.has_hooks = True  # the startup may outlast the wait for a training call
        changes = settings.resize(config, self._ranks) if settings.is_sharded(config) else {}
        if changes is None:
            replica = settings.count_replica_ranks(config)
            planned = replica * config.parallel_config.data_parallel
            counts = [n for n in range(1, 2 * max(planned, self._ranks) + 1) if settings.resize(config, n) is not None]
            self._refuse(Reason.of("mindformers_rank_counts", counts=", ".join(map(str, counts))))
        self._is_resized = bool(changes)
        if self._first and (saved := self._saved):
            changes |= settings.resume(config, saved, self._attempt.rank, saved.step + self._first.data_offset)
        elif self._first and config.resume_training and not self._first.has_resume_training:
            changes |= {"resume_training": False, "load_checkpoint": ""}  # the folder may have a half-written save now
        self._note_changes(settings.apply(config, changes))

    def _begin_graph_training(
        self, config: Any, arguments: Mapping[str, Any], cells: tuple[Any, ...]
    ) -> Callable[[Any], None] | None:
        is_independent = self._ranks > 1 and not config.use_parallel
        if not self._accept("use_parallel: False" if is_independent else settings.find_graph_obstacle(config)):
            return None
        first_step = config.runner_config.initial_step
        run = Run(
            config.checkpoint.save_path,
            bool(config.use_legacy_format),
            self._ranks,
            config.runner_config.global_batch_size,
            arguments["epoch"] * arguments["sink_size"],
            config.data_size,
            arguments["train_dataset"].get_init_step() - first_step,
            settings.find_graph_rank_limit(config),
            bool(config.resume_training),
        )
        linker = self._begin(run, first_step, config.checkpoint.save_interleaved_steps, cells)
        self._note_unsaved_state(cells)
        linker.sink_size = arguments["sink_size"]
        linker.is_parallel = bool(config.use_parallel)
        saver = _find_callback(arguments["callbacks"], "CheckpointMonitor")
        # It corrects the loss for accumulation. In a pipeline, rank 0 has no loss.
        monitor = config.parallel_config.pipeline_stage == 1 and _find_callback(arguments["callbacks"], "MFLossMonitor")

        def save(context: Any) -> None:
            saver.on_train_end(context)
            if run.is_legacy and config.checkpoint.async_save:  # only the next step would record the finished save
                saver.record_last_ckpt_to_json(
                    saver.last_epoch_num, saver.last_step_num_in_epoch, saver.last_ckpoint_file
                )

        def end_step(context: Any) -> None:
            step = first_step + context.original_args().cur_step_num
            loss = monitor.loss_list[-1] if monitor else None
            self._end_step(step, (step - 1) // config.data_size, loss, lambda: save(context))

        return end_step

    def _hook_pynative_trainer(self, module: ModuleType) -> None:
        self._attempt.has_hooks = True
        initialize = module.Trainer.__init__
        train = module.Trainer.train

        def initialize_or_refuse(trainer: Any, *args: Any, **kwargs: Any) -> None:
            try:
                initialize(trainer, *args, **kwargs)
            except ValueError as error:  # its checks of the batch size and the parallel layout
                if self._count_previous_ranks() != self._ranks:
                    self._refuse(Reason.from_error(error))
                raise

        def configure_and_train(trainer: Any, *args: Any, **kwargs: Any) -> Any:
            self._attempt.has_hooks = self._accept(settings.find_pynative_obstacle(trainer.config))
            if self._attempt.has_hooks:
                self._configure_pynative_trainer(trainer)
            return train(trainer, *args, **kwargs)

        module.Trainer.__init__ = initialize_or_refuse
        module.Trainer.train = configure_and_train

    def _configure_pynative_trainer(self, trainer: Any) -> None:
        config = trainer.config
        data = trainer.train_dataset
        batch = config.training.global_batch_size
        replicas = config.parallelism.data_parallel
        if batch % (replicas * config.training.local_batch_size):  # the trainer would drop the remaining samples
            local = config.training.local_batch_size
            self._refuse(Reason.of("mindformers_batch_not_divisible", batch=batch, replicas=replicas, local=local))
        if self._saved is not None:
            saved_replicas = replicas * self._saved.ranks // self._ranks
            # A single replica gets no distributed sampler, and the plain one has another permutation.
            if config.train_dataset.dataloader.shuffle and (replicas == 1) != (saved_replicas == 1):
                self._refuse(Reason.of("mindformers_shuffle_differs"))
            config.checkpoint.load_path = str(self._saved.path)
            config.checkpoint.no_load_optim = False
            self._note_changes({"checkpoint.load_path": self._saved.path, "checkpoint.no_load_optim": False})
        loader = config.train_dataset.dataloader.type
        limit = "" if loader in settings.STRIDED_LOADERS else f"type: {loader}"
        saver = _find_callback(trainer.callback_handler.callbacks, "CheckpointCallback")

        def save(args: Any, state: Any, objects: Mapping[str, Any]) -> None:
            saver.on_train_end(args, state, **objects)
            if saver.async_save_manager is not None:
                saver.async_save_manager.maybe_finalize(wait_finish=True)

        def on_train_begin(_args: Any, state: Any, **_: Any) -> None:
            step = state.global_step
            offset = 0 if data.get_init_step() else -step  # later releases count the position in micro-batches
            path = config.checkpoint.save_path
            run = Run(path, False, self._ranks, batch, state.max_steps, state.epoch_step, offset, limit)
            self._begin(run, step, config.checkpoint.save_interleaved_steps, ())
            self._note_unsaved_state(trainer.model)
            # The trainer creates an iterator for each epoch, and each would skip all steps of the checkpoint.
            data.set_init_step(data.get_init_step() % data.get_dataset_size())

        def on_step_end(args: Any, state: Any, loss: Any, **objects: Any) -> None:
            data.set_init_step(0)
            step = state.global_step
            self._end_step(step, (step - 1) // state.epoch_step, loss, lambda: save(args, state, objects))

        callback = sys.modules["mindformers.pynative.callback"].TrainerCallback()
        vars(callback).update(on_train_begin=on_train_begin, on_step_end=on_step_end)
        trainer.callback_handler.add_callback(callback)

    def _accept(self, obstacle: str) -> bool:
        """Return whether the job resumes from MindFormers' checkpoints, and say why if it does not."""
        if obstacle:
            reason = Reason.of("mindformers_not_resumed", setting=obstacle)
            if self._is_resized or self._first:  # later runs would have no hooks
                self._refuse(reason)
            self._announce("note", reason)
        return not obstacle

    def _begin(self, run: Run, step: int, interval: int, cells: tuple[Any, ...]) -> Linker:
        """Check the trainer's position, and follow its steps and checkpoints from now on."""
        attempt = self._attempt
        first = self._first or run
        links = self._locate_links(first)
        self._linker = Linker(links, self._files, attempt.rank, self._ranks, attempt.plan.generation, run.steps_total)
        if attempt.rank == 0:
            _lock_save_path(self._linker, run)
        if not are_equal(step, self._gather):
            raise StorageError(Reason.of("mindformers_folder_not_shared", path=run.save_path))
        expected_step = self._saved.step if self._saved else step
        for name, found, expected in (
            ("global_batch_size", run.global_batch, first.global_batch),
            ("total_steps", run.steps_total, first.steps_total),
            ("steps_per_epoch", min(run.epoch_steps, run.steps_total), min(first.epoch_steps, run.steps_total)),
            ("initial_step", step, expected_step),
            ("data_skip_steps", step + run.data_offset, step + first.data_offset),
        ):
            if found != expected:
                self._refuse(Reason.of("mindformers_mismatch", name=name, found=found, expected=expected))
        if self._first is None and attempt.rank == 0:
            self._store(run)
        self._first = first
        sys.addaudithook(self._linker.observe_event)
        attempt.delete_resume_files = self._linker.delete_all
        self._training.delegate(cells, step, run.steps_total)
        self._announce_checkpoint(Code.MINDFORMERS_TRAINS, step=step, batch=run.global_batch, interval=interval)
        return self._linker

    def _store(self, run: Run) -> None:
        self._attempt.retry(lambda: self._attempt.storage.replace(self._key, [msgspec.json.encode(run)]))

    def _end_step(self, step: int, epoch: int, loss: Any, save: Callable[[], None]) -> None:
        def save_on_all_ranks() -> None:
            save()
            are_equal(None, self._gather)  # a barrier
            self._find_new_checkpoint()

        self._find_new_checkpoint()
        metrics = {} if loss is None or self._attempt.rank else {"loss": float(loss)}
        self._training.end_delegated_step(step, epoch, metrics, save_on_all_ranks)

    def _find_new_checkpoint(self) -> None:
        """Announce a checkpoint that all ranks have completed, and release the previous one."""
        linker = self._linker
        assert linker is not None
        assert self._first is not None
        if linker.awaits_lock:
            _lock_save_path(linker, self._first)
        if self._attempt.rank or linker.linked_step <= (self._saved.step if self._saved else 0):
            return
        newest = find_newest(linker.folder, is_legacy=self._first.is_legacy)
        if newest is not None and newest != self._saved:
            self._saved = newest
            linker.delete_before(newest.step)
            self._store(msgspec.structs.replace(self._first, saved_step=newest.step))
            self._announce_checkpoint(Code.MINDFORMERS_SAVED, step=newest.step)
        elif linker.previous_step > (newest.step if newest else 0) and not self._has_noted_local_folder:
            self._has_noted_local_folder = True
            self._announce("note", Reason.of("mindformers_folder_not_shared", path=self._first.save_path))

    def _locate_links(self, run: Run) -> Path:
        return self._files.workdir / run.save_path / LINKS_FOLDER / self._attempt.work.job

    def _describe_limit(self, run: Run, ranks: int) -> Reason:
        return Reason.of("mindformers_rank_limit", setting=run.rank_limit, ranks=ranks)

    def _announce_checkpoint(self, code: Code, **arguments: object) -> None:
        reason = Reason.of(code, **arguments)
        if self._first and self._first.rank_limit:
            limit = self._describe_limit(self._first, self._ranks)
            reason = Reason.of("mindformers_with_limit", decision=reason, limit=limit)
        self._announce("resume", reason)

    def _note_changes(self, changes: settings.Settings) -> None:
        if changes:
            text = ", ".join(f"{key}={value}" for key, value in changes.items())
            kind = "resume" if self._first else "note"  # the service keeps only a job's first note of each code
            self._announce(kind, Reason.of("mindformers_changes", changes=text.replace(f"{Path.cwd()}/", "")))

    def _note_unsaved_state(self, networks: Iterable[Any]) -> None:
        if self._saved is not None and (features := settings.find_unsaved_state(networks)):
            self._announce("note", Reason.of("mindformers_inexact", setting=", ".join(features)))

    def _announce(self, kind: str, reason: Reason) -> None:
        if self._attempt.rank == 0:
            self._attempt.record_text(kind, reason)

    def _count_previous_ranks(self) -> int:
        return self._saved.ranks if self._saved else self._first.ranks if self._first else self._ranks

    def _refuse(self, why: Reason) -> NoReturn:
        """Fail the run. After a rescale it is retried, so that the user can undo that."""
        ranks = self._count_previous_ranks()
        if ranks != self._ranks:
            raise StorageError(Reason.of("mindformers_rescale_refused", now=self._ranks, why=why, again=ranks))
        raise ProgramError(why)


def _lock_save_path(linker: Linker, run: Run) -> None:
    if owner := linker.lock_save_path():
        raise StorageError(Reason.of("mindformers_folder_in_use", path=run.save_path, job=owner))


def _find_callback(callbacks: list[Any], name: str) -> Any:
    """Return the first instance of a class of MindFormers, or None."""
    return next((each for each in callbacks if name in (base.__name__ for base in type(each).__mro__)), None)
