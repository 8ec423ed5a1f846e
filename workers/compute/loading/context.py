"""The call of the user's `build`, with seeded RNGs and the implementations behind `ctx`. It adapts nothing."""

import importlib
import os
import random
import sys
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from mindspore import nn

from workers import kernels
from workers.common.errors import ProgramError, StorageError, UnfitNode
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.common.storage.retrying import open_job_storage
from workers.common.wire.protocol import Work
from workers.compute.cells.half_storage import request_half_storage
from workers.compute.cells.names import allow_renames, fix_names
from workers.compute.device.arrays import LINK
from workers.compute.device.faults import raise_if_fault
from workers.compute.device.transfer import configure_transfer
from workers.compute.internals.thread_pools import stop_pool_spinning
from workers.compute.internals.transforms import seed_transforms
from workers.compute.loading.pretrained import list_parameters
from workers.compute.loading.user_modules import apply_python_path, prioritize_user_modules, unload_vendored_libraries
from workers.compute.operators import ascend, decoding, fused_attention
from workers.compute.operators.fused import OperatorSelector
from workers.compute.operators.grouped import GroupedLinear, StackedLinear
from workers.compute.operators.routing import select_routing
from workers.compute.optimizers.adamw import create_adamw
from workers.compute.tensor_parallel import vocabulary
from workers.data.cache import cached_folder, digest_files
from workers.data.mixture import create_mixture
from workers.data.rollouts import create_rollouts
from workers.data.seeding import install_seeding
from workers.data.user_cache import open_user_cache
from workers.kernels.bf16 import select_arithmetic
from workers.kernels.bindings import Arithmetic, Kernels
from workers.kernels.library import list_targets, load_library
from workers.numerics.numeric_class import CPU_KERNELS
from workers.program import Context, Program
from workers.rank_hooks import RankHooks
from workers.text import loader
from workers.text.teacher import load_teacher
from workers.tokens.dataset import load_dataset
from workers.tokens.pinning import JobFiles
from workers.tokens.separation import separate_sources
from workers.tokens.vocabulary import match_tokenizer
from workers.weights.huggingface.extension import extend_model
from workers.weights.pretrained.binding import bind_stack, bind_weight
from workers.weights.pretrained.hub import ModelSource

SLOW_TARGET = "x86_64"
_adopted: list[tuple[Program, RankHooks]] = []
"""The program of an elastic script, which can run only once in a process."""


def load(entry: str, code: Path) -> Callable[[Context], Any]:
    """Import `module:function` from the code folder. Raise ProgramError on failure."""
    module_name, _, function = entry.partition(":")
    prioritize_user_modules(code)
    unload_vendored_libraries(code)
    apply_python_path(code)
    sys.path.insert(0, str(code))
    try:
        module = importlib.import_module(module_name)
    except SystemExit as error:
        raise ProgramError(Reason.of("refused_exit", entry=entry, status=repr(error.code))) from error
    except Exception as error:
        raise_if_fault(error)
        raise ProgramError(Reason.of("refused_import", name=repr(entry), why=repr(error))) from error
    found = getattr(module, function, None)
    if not callable(found):
        raise ProgramError(Reason.of("refused_function", module=repr(module_name), function=repr(function)))
    return found  # type: ignore[no-any-return]


def seed_everything(seed: int) -> None:
    """Seed the generators that a user's build may draw initial values from."""
    import mindspore as ms

    random.seed(seed)
    np.random.seed(seed % (1 << 32))
    ms.set_seed(seed % (1 << 31))


def select_kernels(work: Work, hooks: RankHooks, operators: OperatorSelector, version: int) -> Any:
    """Load the CPU kernels, and give them to the operators of `ctx`."""
    from ..operators.kernels.operators import KernelOperators  # older versions of MindSpore cannot import it

    if version != kernels.VERSION:
        raise UnfitNode(Reason.of(Code.KERNEL_VERSION_UNKNOWN, version=version, most=kernels.VERSION))
    stop_pool_spinning()  # no graph will run
    library = load_library()
    is_bf16 = work.precision.compute == "bf16"
    arithmetic = select_arithmetic(library) if is_bf16 else Arithmetic.UNROUNDED
    hooks.cpu_kernels = Kernels(library, work.threads, arithmetic)
    operators.cpu_kernels = KernelOperators(hooks.cpu_kernels)
    operators.numeric_class[CPU_KERNELS] = str(version)
    if list_targets() == [SLOW_TARGET]:
        operators.notes.append(Reason.of("kernels_without_fma"))
    if arithmetic == Arithmetic.ROUNDED:
        operators.notes.append(Reason.of("kernels_without_bf16"))
    return operators.cpu_kernels


def call_build(
    work: Work, make_sum: Callable[[Sequence[Any]], Any], *, is_reference: bool = False
) -> tuple[Program, RankHooks]:
    """Import and call the user's `build`. Raise ProgramError from any exception that it raises."""
    if work.elastic_script:
        return _adopted[0]
    entry = work.entry
    code = Path(work.code)
    storage = open_job_storage(work.storage)
    models = ModelSource(work.hub, code.absolute(), storage, work.job)
    files = JobFiles(os.environ, str(code.resolve()), work.data_paths, storage, work.job)
    operators = OperatorSelector(work.precision.compute)
    hooks = RankHooks(
        steps=work.steps,
        data_paths=work.data_paths,
        joinable_samples=work.shard_batch if work.device == "npu" else 0,
        make_sum=make_sum,
        make_adamw=partial(create_adamw, operators),
        bind_weight=bind_weight,
        bind_stack=bind_stack,
        digest_files=digest_files,
        open_cache=partial(open_user_cache, code),
        make_mixture=partial(create_mixture, seed=work.seed, shuffle=work.shuffle, separate=separate_sources),
        make_rollouts=create_rollouts,
        fetch_model=models.fetch,
        fetch_metadata=models.fetch_metadata,
        make_attention=partial(fused_attention.create_attention, operators),
        make_packed_attention=partial(fused_attention.create_packed_attention, operators),
        select_operator=partial(ascend.select_operator, operators),
        select_decoding=partial(decoding.select_decoding, operators),
        select_rms_norm=partial(ascend.select_rms_norm, operators),
        operators=operators,
        notes=operators.notes,
        numeric_class=operators.numeric_class,
        vocabulary=vocabulary,
        text_loader=loader,
        select_data=partial(loader.select_data, models, work.data_paths),
        inherit_legacy_reading=partial(loader.inherit_legacy_reading, storage, work, operators.numeric_class),
        load_tokens=partial(load_dataset, files),
        match_tokenizer=partial(match_tokenizer, locate=files.locate),
        make_grouped_linear=partial(GroupedLinear, operators),
        make_stacked_linear=partial(StackedLinear, operators),
        select_routing=partial(select_routing, operators),
        request_half_storage=request_half_storage,
        extend_model=partial(extend_model, models, cached_folder),
        load_teacher=partial(load_teacher, models),
    )
    _prepare_process(work, hooks)
    is_on_host = work.device == "cpu" and not LINK.is_copying
    if is_on_host and work.precision.compute != "fp16" and work.execution != "graph":
        select = partial(select_kernels, work, hooks, operators)
        hooks.select_kernels = (lambda version: None) if is_reference else select
    function = load(entry, code)
    seed_everything(work.seed)
    try:
        program = function(Context(work.seed, work.params, code, hooks, work.shards * work.shard_batch))
    except SystemExit as error:
        raise ProgramError(Reason.of("refused_exit", entry=entry, status=repr(error.code))) from error
    except (StorageError, UnfitNode):
        raise  # not the program's fault
    except Exception as error:
        raise_if_fault(error)
        raise ProgramError(Reason.of("refused_raised", entry=entry, type=type(error).__name__, why=error)) from error
    if not isinstance(program, Program):
        raise ProgramError(Reason.of("refused_returned", entry=entry, type=type(program).__name__))
    if operators.cpu_kernels and work.precision.compute == "bf16":
        operators.cpu_kernels.keep_layers_in_fp32(program.network, program.loss)
    hooks.build_metrics = hooks.take_metrics()
    return _protect_names(program, work.execution), hooks


def prepare_adoption(work: Work) -> Callable[[Program, Iterable[str]], None]:
    """Prepare to run an elastic script. Return a function that takes its program and notes for `call_build`."""
    hooks = RankHooks(operators=OperatorSelector(work.precision.compute))
    _prepare_process(work, hooks)

    def adopt(program: Program, notes: Iterable[str]) -> None:
        hooks.notes += notes
        fix_names(list_parameters(program))
        _adopted.append((program, hooks))

    return adopt


def _prepare_process(work: Work, hooks: RankHooks) -> None:
    configure_transfer()
    install_seeding(hooks.aside)
    seed_transforms()
    seed_everything(work.seed)  # the module may sample when it is imported


def _protect_names(program: Program, execution: str) -> Program:
    """Fix the parameters' names. Graph mode's checkpoints and hashes have those that the optimizer factory leaves."""
    fix_names(list_parameters(program))
    is_factory = not isinstance(program.optimizer, nn.Cell)  # an optimizer is refused later
    if execution == "graph" and is_factory:
        return replace(program, optimizer=allow_renames(program.optimizer))
    return program
