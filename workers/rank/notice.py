"""How does a rank learn that it must leave?

By SIGTERM, which means that its place will be taken away soon. The rank reports that and trains on, until a plan lets
it leave in order. It must not end anything.
"""

import contextlib
import os
import select
import signal
import threading
from collections.abc import Callable

_before = threading.local()
"""The signals that a thread lets wait when it does not fork."""


def on_notice(tell: Callable[[str], None]) -> Callable[[], None]:
    """Call `tell` with the reason each time SIGTERM comes. To be called in the main thread.

    `tell` is called by a thread of its own. A signal handler would run in the main thread, only after a long kernel has
    ended, and perhaps in the middle of the code that `tell` would run.

    Returns a function that waits until `tell` has been called for every signal received so far.
    """
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    signal.set_wakeup_fd(writing, warn_on_full_buffer=False)
    # Python writes a signal's number to the wake-up descriptor only if the signal has a handler.
    signal.signal(signal.SIGTERM, _take)
    os.register_at_fork(before=_hold, after_in_parent=_release, after_in_child=lambda: _forget(writing))
    os.set_blocking(reading, False)
    lock = threading.Lock()

    def deliver() -> None:
        with lock, contextlib.suppress(BlockingIOError):
            while numbers := os.read(reading, 64):
                if signal.SIGTERM in numbers:
                    tell("told to go by SIGTERM")

    threading.Thread(target=_listen, args=(reading, deliver), name="notice", daemon=True).start()
    return deliver


def has_own_handler() -> bool:
    """Return whether user code has installed its own SIGTERM handler."""
    handler = signal.getsignal(signal.SIGTERM)
    return callable(handler) and handler is not _take


def _take(number: int, frame: object) -> None:
    """Let a signal end nothing."""


def _hold() -> None:
    """Let SIGTERM wait while this thread forks: the child might get it before it has forgotten the rank's ways."""
    _before.mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})


def _release() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _before.mask)


def _forget(writing: int) -> None:
    """Let SIGTERM end a child, as a pool of processes does with its own: that is no notice for the rank."""
    if (now := signal.set_wakeup_fd(-1)) != writing:
        signal.set_wakeup_fd(now)
    if signal.getsignal(signal.SIGTERM) is _take:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
    _release()


def _listen(reading: int, deliver: Callable[[], None]) -> None:
    poller = select.poll()
    poller.register(reading, select.POLLIN)
    while poller.poll()[0][1] == select.POLLIN:
        deliver()
