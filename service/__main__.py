"""Entry point of the service processes.

Usage: `python -m service supervisor|controller|api|tracker|autoscaler|doctor --home FOLDER`.
"""

import argparse
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

from service.cluster.ray_import import import_ray
from service.errors import Unsupported
from service.install.database_check import check_server
from service.optional_imports import hide_module
from service.settings import Settings, find_temporary_folder, load_settings
from workers.common.collector import freeze_imports
from workers.common.storage.disks import replace_output_streams

with hide_module("rich"):  # only for colored logs, at 4 MB per process
    import structlog

DATABASE_CLIENTS = ("controller", "api", "tracker", "autoscaler")


def log_to_stderr(part: str) -> None:
    """Configure structlog for a service process, with one JSON line per event."""
    structlog.configure(
        processors=[
            structlog.contextvars.merge_contextvars,
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="iso", utc=True),
            # Omit local variables, which can contain connection secrets and user parameters.
            structlog.processors.ExceptionRenderer(
                structlog.tracebacks.ExceptionDictTransformer(show_locals=False, max_frames=20)
            ),
            structlog.processors.JSONRenderer(),
        ],
    )
    structlog.contextvars.bind_contextvars(part=part)


@hide_module("httpx._main")  # httpx's command line, which imports rich and click
def import_component(part: str, supervised: tuple[Any, ...], *, saves_jobs: bool = False) -> Callable[[Settings], int]:
    """Import only the selected component: the API never loads Ray, and the supervisor loads neither Ray nor SQL."""
    match part:
        case "supervisor":
            from service.install.supervisor import ONE_MACHINE, Supervisor

            return lambda settings: Supervisor(settings, supervised or ONE_MACHINE, saves_jobs=saves_jobs).run()
        case "controller":
            import_ray()
            from service.controller.process import run_controller

            return run_controller
        case "tracker":
            from service.tracking.tracker import run_tracker

            return run_tracker
        case "autoscaler":
            from service.autoscaling.process import run_autoscaler

            return run_autoscaler
        case "doctor":
            from service.install.doctor import run_doctor

            return run_doctor
        case _:
            from api.rest.server import run_api

            return run_api


def main() -> int:
    """Run the selected component and return its exit code."""
    parser = argparse.ArgumentParser(prog="python -m service", description=__doc__)
    parser.add_argument("part", choices=("supervisor", "controller", "api", "tracker", "autoscaler", "doctor"))
    parser.add_argument("--home", type=Path, required=True)
    parser.add_argument("--parts", nargs="+", help="components to supervise (default: a single-node installation)")
    parser.add_argument("--cpus", type=float, help="number of CPUs available to ranks on this machine")
    parser.add_argument("--save-jobs", action="store_true", help="save a checkpoint of each job before shutting down")
    arguments = parser.parse_args()
    settings = load_settings(arguments.home)
    replace_output_streams()
    tempfile.tempdir = find_temporary_folder()  # a later search would fail on a full disk
    log_to_stderr(arguments.part)
    if arguments.cpus is not None:
        settings = settings.model_copy(update={"cpus": arguments.cpus})
    with freeze_imports():
        run = import_component(arguments.part, tuple(arguments.parts or ()), saves_jobs=arguments.save_jobs)
    try:
        if arguments.part in DATABASE_CLIENTS and (warning := check_server(settings.database, allows_outage=True)):
            structlog.get_logger().warning("the database has a problem", why=str(warning))
    except Unsupported as error:  # the supervisor shows this line, and starts the component again
        structlog.get_logger().error("the database cannot be used", why=str(error))
        return 1
    return run(settings)


if __name__ == "__main__":
    sys.exit(main())
