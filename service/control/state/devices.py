"""The device on which a job computes, and what that implies for layout changes."""

from service.control.state.job import Job
from workers.common.wire.devices import DeviceKind


def get_job_device(job: Job) -> DeviceKind:
    """Return the job's kind of device. Jobs started by a release that accepted but ignored the field stay on CPUs."""
    began_on_cpu = str(job.numeric_class.get("device", "")).startswith("CPU ")
    return "cpu" if began_on_cpu else job.spec.resources.device


def supports_standby(job: Job) -> bool:
    """Return whether hosts can prepare another layout. In graph mode that takes a second process on the device."""
    return get_job_device(job) == "cpu" or job.spec.execution != "graph"
