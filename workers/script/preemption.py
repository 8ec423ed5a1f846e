"""Preemption notices (SIGTERM) in a script's rank, which the script may also handle itself."""

import signal
from typing import Any

from workers.rank.host_channel import HostChannel
from workers.rank.notice import has_own_handler, on_notice


class Preemption:
    """Reports a notice to the host, and remembers whether the script has seen it."""

    def __init__(self, channel: HostChannel) -> None:
        self._channel = channel
        self._deliver = on_notice(lambda why: channel.update_report(notice=why))
        self._had_handler = False
        install = signal.signal

        def track_handler(number: int, handler: Any) -> Any:
            # A handler may uninstall itself before the notice thread can inspect it.
            self._had_handler |= has_own_handler()
            return install(number, handler)

        signal.signal = track_handler  # type: ignore[assignment]

    def is_noticed(self) -> bool:
        """Return whether this rank has received a notice."""
        self._deliver()
        return bool(self._channel.report.notice)

    def is_handled_by_script(self) -> bool:
        """Return whether a handler of the script may have received a notice."""
        return self.is_noticed() and (self._had_handler or has_own_handler())
