"""Preemption notices by SIGTERM.

The rank reports the notice and keeps training until a new plan lets it leave gracefully.
"""

import contextlib
import ctypes
import os
import select
import signal
import threading
from collections.abc import Callable

from workers.common.messages.reason import Reason

_before_fork = threading.local()
"""Each thread's signal mask before a fork."""
_set_handler = signal.signal
"""An elastic script's rank disables `signal.signal`. A child that kept ignoring SIGTERM would hang `Pool.terminate`."""
_signal_stack = ctypes.create_string_buffer(1 << 17)


def on_notice(callback: Callable[[str], None]) -> Callable[[], None]:
    """Call `callback` with a reason on each SIGTERM. Must be called from the main thread.

    The callback runs in its own thread. A signal handler would be delayed by long kernels and could re-enter the code
    that the callback uses.

    Returns a function that waits until all signals received so far have been delivered.
    """
    _install_signal_stack()
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    signal.set_wakeup_fd(writing, warn_on_full_buffer=False)
    # Python writes a signal's number to the wake-up descriptor only if the signal has a handler.
    signal.signal(signal.SIGTERM, _ignore_signal)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})  # a supervisor may have blocked it in Ray's processes
    os.register_at_fork(
        before=_block_sigterm, after_in_parent=_restore_mask, after_in_child=lambda: _reset_in_child(writing)
    )
    os.set_blocking(reading, False)
    lock = threading.Lock()

    def deliver() -> None:
        with lock, contextlib.suppress(BlockingIOError):
            while numbers := os.read(reading, 64):
                if signal.SIGTERM in numbers:
                    callback(Reason.of("by_sigterm"))

    threading.Thread(target=_listen, args=(reading, deliver), name="notice", daemon=True).start()
    return deliver


def has_own_handler() -> bool:
    """Return whether user code has installed its own SIGTERM handler."""
    handler = signal.getsignal(signal.SIGTERM)
    return callable(handler) and handler is not _ignore_signal


def _install_signal_stack() -> None:
    """Give signal handlers their own stack on the main thread, which is the first choice for a process's signals.

    On the interrupted stack, a signal that arrives within oneDNN's matmul corrupts the heap.
    """
    stack = (ctypes.c_size_t * 3)(ctypes.addressof(_signal_stack), 0, len(_signal_stack))  # address, flags, size
    if ctypes.CDLL(None, use_errno=True).sigaltstack(stack, None):
        raise OSError(ctypes.get_errno(), "cannot install a signal stack")


def _ignore_signal(number: int, frame: object) -> None:
    """Do nothing. The signal is handled through the wakeup descriptor."""


def _block_sigterm() -> None:
    """Block SIGTERM during a fork, until the child has reset its handler."""
    _before_fork.mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})


def _restore_mask() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _before_fork.mask)


def _reset_in_child(writing: int) -> None:
    """Restore default SIGTERM handling in a child. A pool that terminates its workers is not a preemption."""
    wakeup_fd = signal.set_wakeup_fd(-1)
    if wakeup_fd != writing:  # user code has installed its own
        signal.set_wakeup_fd(wakeup_fd)
    if signal.getsignal(signal.SIGTERM) is _ignore_signal:
        _set_handler(signal.SIGTERM, signal.SIG_DFL)
    _restore_mask()


def _listen(reading: int, deliver: Callable[[], None]) -> None:
    poller = select.poll()
    poller.register(reading, select.POLLIN)
    while poller.poll()[0][1] == select.POLLIN:
        deliver()
