"""Interception of a script's `init()`, which joins through MindSpore's scheduler or a TCP store, or is simulated."""

import re
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from importlib import import_module
from importlib.util import find_spec
from typing import Any

import mindspore as ms
from mindspore.communication import GlobalComm, management
from mindspore.mint.distributed import TCPStore

with suppress(ImportError):
    from mindspore._c_expression import set_cluster_exit_with_exception
with suppress(ImportError):
    from mindspore.parallel import _auto_parallel_context

ARRIVALS_KEY = "come"
"""The store key that counts arrived ranks."""
POLL_SECONDS = 0.002
WAKE_SECONDS = 0.02, 0.25
"""Delay and interval for waking a rank. MindSpore gives up after about 30 failed attempts."""
STORE_RELEASE = (2, 10)
STORE_MODULES = "mindspore.mint.distributed.distributed", "mindspore.ops.function.comm_func"
"""Each defines a `TCPStore` class in that release."""
NATIVE_INITS = ("init_cluster", "init_hccl")
"""The functions behind `init()`: one for MCCL and NCCL, and one for HCCL."""
FUNCTION_MODULES = "mindspore.communication.comm_func", "mindspore.mint.distributed", "mindspore.ops.communication"
COLLECTIVE_FUNCTIONS = re.compile(r"all_.*|(reduce|broadcast|gather|scatter|i?send|i?recv|batch_isend)(_.*)?")
"""The functions of those modules that exchange data."""
_stores: list[TCPStore] = []
"""Kept alive for the lifetime of the process group."""


def intercept_init(join: Callable[[Callable[[], None]], None]) -> None:
    """Make `init()` call `join` with MindSpore's native initialization, for every backend."""
    for name in NATIVE_INITS:
        native = getattr(management, name)
        setattr(management, name, lambda native=native: join(native))


def skip_unregistration() -> None:
    """Make this rank stay registered with the scheduler when its script ends or calls `release()`.

    After unregistering, MindSpore frees the connection while its receiving thread may still use it, and crashes.
    """
    set_cluster_exit_with_exception()


@dataclass(slots=True)
class ParallelMode:
    """The parallel mode that Python code reads. MindSpore's compiler stays in the standalone mode."""

    name: str = "stand_alone"


def simulate_group(size: int, rank: int, check_mode: Callable[[str], None]) -> ParallelMode:
    """Make `init()` succeed without any peer, for the rest of the process. `check_mode` may refuse a parallel mode."""
    answers = {"_get_rank_helper": rank, "_get_local_rank_helper": rank, "_get_size_helper": size}
    answers["_get_local_size_helper"] = size
    ignored = "_check_parallel_envs", "_check_hccl", "_set_elegant_exit_handle", "_create_group_helper", "finalize_hccl"
    for name, answer in (answers | dict.fromkeys((*ignored, *NATIVE_INITS))).items():
        setattr(management, name, lambda *_, answer=answer, **__: answer)
    for module in _import_function_modules():
        module.barrier = _pass_barrier
    mode = ParallelMode()

    def set_mode(name: str) -> None:
        check_mode(name)
        mode.name = name

    context = _auto_parallel_context.auto_parallel_context()
    setters: dict[str, Any] = {"parallel_mode": set_mode}
    # Every rank starts from the weights of worker 0, and updates all of them.
    setters |= dict.fromkeys(("parameter_broadcast", "enable_parallel_optimizer"), lambda value: None)
    for name, setter in setters.items():
        setattr(context, f"set_{name}", setter)
        _auto_parallel_context._set_auto_parallel_context_func_map[name] = setter
    context.get_parallel_mode = lambda: mode.name
    _auto_parallel_context._get_auto_parallel_context_func_map["parallel_mode"] = context.get_parallel_mode
    return mode


def _import_function_modules() -> list[Any]:
    return [import_module(name) for name in FUNCTION_MODULES if find_spec(name)]


def _pass_barrier(group: Any = None, async_op: bool = False, device_ids: Any = None) -> None:
    """A simulated group has no peer to wait for."""


def replace_functions(call: Callable[[str], None]) -> None:
    """Make each function that exchanges data run `call` with its name instead, for the rest of the process."""
    for module in _import_function_modules():
        for name in filter(COLLECTIVE_FUNCTIONS.fullmatch, dir(module)):
            setattr(module, name, lambda *_, name=name, **__: call(name))


def ignore_backend_name() -> None:
    """Make `init("hccl")` and `init("nccl")` work in a process that runs an accelerator's script on the CPU."""
    init = management.init
    management.init = lambda backend_name=None: init()
    ms.communication.init = management.init


def restore_local_rank(local_rank: int) -> None:
    """Make `get_local_rank()` return the rank within the node. MindSpore would return the device number, always 0."""
    read_local_rank = management._get_local_rank_helper

    def get_local_rank(group: str) -> int:
        is_world = GlobalComm.INITED and group == GlobalComm.WORLD_COMM_GROUP
        return local_rank if is_world else int(read_local_rank(group=group))

    management._get_local_rank_helper = get_local_rank


def supports_store() -> bool:
    """Return whether this MindSpore release can use `join_through_store`, which relies on a private interface."""
    return tuple(map(int, re.findall(r"\d+", ms.__version__)[:2])) == STORE_RELEASE


def join_through_store(host: str, port: int, rank: int, ranks: int, timeout_seconds: int) -> None:
    """Form a CPU process group through a TCP store in rank 0, which is seconds faster than the scheduler."""
    store = TCPStore(host, port, ranks, rank == 0, timedelta(seconds=timeout_seconds))
    store.add(ARRIVALS_KEY, 1)
    while store.add(ARRIVALS_KEY, 0) < ranks:
        time.sleep(POLL_SECONDS)
    with _interrupting_sleeps():
        management._init_cluster_with_store(timeout_seconds * 1000, ranks, rank, store, "")
    _stores.append(store)


def restrict_stores(allowed_port: int, refuse: Callable[[], None]) -> None:
    """Call `refuse` before a TCP store opens on another port, as in `init_process_group` with a fixed address."""
    modules: list[Any] = [import_module(name) for name in STORE_MODULES]
    create = modules[0].TCPStoreClient

    def create_checked(host: str, port: int, *args: Any) -> Any:
        if port != allowed_port:
            refuse()
        return create(host, port, *args)

    for module in modules:
        module.TCPStoreClient = create_checked


@contextmanager
def _interrupting_sleeps() -> Iterator[None]:
    """Interrupt sleeps in the main thread. MindSpore waits 3 s if a peer's address is not yet available."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    before = signal.signal(signal.SIGALRM, lambda number, frame: None)
    signal.siginterrupt(signal.SIGALRM, False)
    signal.setitimer(signal.ITIMER_REAL, *WAKE_SECONDS)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
