"""The device on which a job computes, and what its hosts must support for it."""

from service.control.state.job import Job
from workers.common.messages.reason import Reason
from workers.common.wire.devices import DeviceKind
from workers.common.wire.reports import HostReport


def get_job_device(job: Job) -> DeviceKind:
    """Return the job's kind of device. Jobs started by a release that accepted but ignored the field stay on CPUs."""
    began_on_cpu = str(job.numeric_class.get("device", "")).startswith("CPU ")
    return "cpu" if began_on_cpu else job.spec.resources.device


def supports_standby(job: Job) -> bool:
    """Return whether hosts can prepare another layout. In graph mode that takes a second process on the device."""
    return get_job_device(job) == "cpu" or job.spec.execution != "graph"


def find_missing_device_support(job: Job, report: HostReport) -> Reason | None:
    """Return why a host's release is too old for the job's device. It would train a GPU job on the CPU."""
    spec, device = job.spec, get_job_device(job)
    is_new = device == "gpu" or spec.execution != "graph" or (bool(spec.script) and spec.most_ranks > 1)
    if device == "cpu" or not is_new or report.knows_devices:
        return None
    return Reason.of("device_node_too_old", kind=device.upper())
