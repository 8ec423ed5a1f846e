"""Entry point of the service processes.

Usage: `python -m service supervisor|controller|api|tracker|autoscaler|doctor --home FOLDER`.
"""

import argparse
import sys
from pathlib import Path

import structlog

from service.settings import load_settings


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
        cache_logger_on_first_use=True,
    )
    structlog.contextvars.bind_contextvars(part=part)


def main() -> int:
    """Run the selected component and return its exit code."""
    parser = argparse.ArgumentParser(prog="python -m service", description=__doc__)
    parser.add_argument("part", choices=("supervisor", "controller", "api", "tracker", "autoscaler", "doctor"))
    parser.add_argument("--home", type=Path, required=True)
    parser.add_argument("--parts", nargs="+", help="components to supervise (default: a single-node installation)")
    parser.add_argument("--cpus", type=float, help="number of CPUs available to ranks on this machine")
    arguments = parser.parse_args()
    settings = load_settings(arguments.home)
    log_to_stderr(arguments.part)
    # Import lazily: the API never loads Ray, and the supervisor loads neither Ray nor SQL.
    match arguments.part:
        case "supervisor":
            from service.install.supervisor import ONE_MACHINE, Supervisor

            own = settings if arguments.cpus is None else settings.model_copy(update={"cpus": arguments.cpus})
            return Supervisor(own, tuple(arguments.parts or ONE_MACHINE)).run()
        case "controller":
            from service.controller.process import run_controller

            return run_controller(settings)
        case "tracker":
            from service.tracking.tracker import run_tracker

            return run_tracker(settings)
        case "autoscaler":
            from service.autoscaling.process import run_autoscaler

            return run_autoscaler(settings)
        case "doctor":
            from service.install.doctor import run_doctor

            return run_doctor(settings)
        case _:
            from api.rest.server import run_api

            return run_api(settings)


if __name__ == "__main__":
    sys.exit(main())
