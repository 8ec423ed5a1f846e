"""Timing of a rank's startup progress, from which the controller derives the startup deadline."""

from workers.common.wire.activity import Activity
from workers.common.wire.reports import RankReport
from workers.host.hang_rules import BUSY_SHARES, MIN_CPU_SECONDS


class StartupClock:
    """Records when a starting rank last made progress. All times are monotonic seconds."""

    def __init__(self, launched_at: float, step_timeout: float) -> None:
        self._launched_at = self._reported_at = launched_at
        self._compile_timeout = BUSY_SHARES[Activity.COMPILE] * step_timeout
        self._report = RankReport()
        self._cpu_seconds = 0.0
        self.progress_seconds = 0.0
        """See `RankReport.progress_seconds`."""

    def observe_report(self, report: RankReport, now: float) -> None:
        """Count a change of the reported progress. The first report shows that installation and imports are done."""
        if (report.pid, report.progress) != (self._report.pid, self._report.progress):
            self._reported_at, self.progress_seconds = now, now - self._launched_at
        self._report = report

    def observe_cpu(self, cpu_seconds: float, now: float, *, compiles_operators: bool = False) -> None:
        """Count CPU use as progress while a compiler runs, since one graph can take minutes without any report."""
        progress = self._report.progress
        is_compiling = compiles_operators or (progress is not None and progress.phase == "compiling")
        is_busy = cpu_seconds - self._cpu_seconds >= MIN_CPU_SECONDS
        if is_busy and is_compiling and now - self._reported_at < self._compile_timeout:
            self._cpu_seconds, self.progress_seconds = cpu_seconds, now - self._launched_at
