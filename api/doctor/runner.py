"""Runs acceptance checks, and turns their outcomes into the report's results."""

import json
import time
import traceback
from collections.abc import Callable, Sequence

from api.client import MusterError
from api.doctor.errors import CheckFailed, CheckSkipped
from api.doctor.report import Report, Result
from workers.common.messages.reason import Reason, parts_of


class CheckRunner:
    """Adds each check's result to a report, and then calls `notify` with it."""

    def __init__(self, report: Report, notify: Callable[[Result], None]) -> None:
        self.report = report
        self._notify = notify
        self.read_logs: Callable[[], str] = str
        """Returns the service's logs, as evidence for an unexpected error."""

    def run(self, name: str, check: Callable[[], str]) -> bool:
        """Run a check, record its result, and return whether it passed."""
        began = time.monotonic()
        log = ""
        passed: bool | None = False
        try:
            text = check()
            passed = True
        except CheckSkipped as error:
            passed = None
            why = Reason.from_error(error)
            text = why if parts_of(why) else f"skipped: {why}"
        except CheckFailed as error:
            text = Reason.from_error(error)
            log = error.log
        except MusterError as error:
            text = f"the service refused a request: {error.detail}"
            log = json.dumps(error.errors, indent=1)
        except KeyboardInterrupt as error:
            log = "\n".join([*getattr(error, "__notes__", ()), self.read_logs()])
            self.record(Result(name, None, Reason.of("acceptance_interrupted_check"), time.monotonic() - began, log))
            raise
        except Exception as error:  # noqa: BLE001 - the operator still needs the report and the other checks
            text = f"{type(error).__name__}: {error}"
            log = traceback.format_exc() + self.read_logs()
        self.record(Result(name, passed, text, time.monotonic() - began, log))
        return bool(passed)

    def skip(self, names: Sequence[str], why: str) -> None:
        """Record checks that cannot run."""
        for name in names:
            self.record(Result(name, None, f"skipped: {why}"))

    def record(self, result: Result) -> None:
        """Record a result."""
        self.report.results.append(result)
        self._notify(result)
