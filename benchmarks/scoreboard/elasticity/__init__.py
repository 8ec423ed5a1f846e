"""The rows that disturb a running job. They share one service of this tree and one of the compared release."""

import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from threading import Thread

from benchmarks.scoreboard.elasticity.deadlock import measure_deadlock
from benchmarks.scoreboard.elasticity.goodput import measure_goodput
from benchmarks.scoreboard.elasticity.jobs import Services
from benchmarks.scoreboard.elasticity.kill import measure_kills
from benchmarks.scoreboard.elasticity.rescale import measure_rescales
from benchmarks.scoreboard.model import Request, Result
from benchmarks.service import running_releases

MEASUREMENTS: dict[str, Callable[[Services], Result]] = {
    "kill": measure_kills,
    "deadlock": measure_deadlock,
    "rescale": measure_rescales,
    "goodput": measure_goodput,
}


def measure(request: Request) -> Iterator[Result]:
    """Measure the selected rows. The deadlock's jobs sleep for minutes, so the later rows run meanwhile."""
    with running_releases({request.release: request.commit}, cpus=8) as services:
        if "kill" in request.rows:
            yield measure_row("kill", services)
        deadlock = Future[Result]()
        if "deadlock" in request.rows:
            Thread(target=lambda: deadlock.set_result(measure_row("deadlock", services)), daemon=True).start()
        yield from (measure_row(row, services) for row in ("rescale", "goodput") if row in request.rows)
        if "deadlock" in request.rows:
            yield deadlock.result()


def measure_row(row: str, services: Services) -> Result:
    """Measure one row. An exception fails only that row."""
    try:
        return MEASUREMENTS[row](services)
    except Exception as error:  # noqa: BLE001 - the result reports it
        traceback.print_exc()
        return Result(row, crash=repr(error))
