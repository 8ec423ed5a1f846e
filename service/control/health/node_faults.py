"""Attribution of a host's failure to its node, from its report and the node's telemetry."""

from dataclasses import dataclass

from service.control.health.failure import MISCONFIGURATIONS
from service.control.health.reported import read_unwritable_folder, select_messages
from service.control.state.features import find_missing_support
from service.control.state.job import ExclusionKind, Host, Job
from service.control.state.observation import Seen
from workers.common.messages.codes import Code
from workers.common.messages.reason import Json, Reason
from workers.common.wire.devices import KERNEL_TARGET_VARIABLE, describe_faults
from workers.common.wire.reports import HostReport


@dataclass(frozen=True, slots=True)
class NodeFault:
    """Evidence against some nodes."""

    kind: ExclusionKind
    nodes: tuple[str, ...]
    why: Reason
    is_binding: bool = False
    """Whether the job should rather wait than use the nodes."""
    release: str = ""
    vote: Json | None = None


def find_node_fault(job: Job, seen: Seen, host: Host) -> NodeFault | None:
    """Return the fault of a node on which a host's rank has failed, or waits to start."""
    report = seen.report(host.number)
    if report is None:
        return None
    nodes = (host.node,)
    if why := find_failed_device(seen, host) or find_refused_device(report):
        return NodeFault("device", nodes, why, is_binding=True)
    if report.health is not None and report.health.wrong:
        return NodeFault("health", nodes, Reason.recognize(report.health.wrong))
    if why := _find_denial(report) or _find_misconfiguration(job, report):
        return NodeFault("health", nodes, why)
    why = _find_full_scratch(report, seen.storage)
    return None if why is None else NodeFault("disk", nodes, why)


def find_failed_device(seen: Seen, host: Host) -> Reason | None:
    """Return the fault that a host's device reports. A host that does not name its device may have any of them."""
    node = seen.nodes.get(host.node)
    report = seen.report(host.number)
    if node is None or report is None or not node.devices:
        return None
    own = report.devices
    return describe_faults(each for each in node.devices if own is None or each.index in own)


def find_refused_device(report: HostReport) -> Reason | None:
    """Return the fault of a device on which a host has refused to start its rank."""
    failure = report.rank.failure
    is_before_rank = report.health is None  # afterwards, a job's own code could report any failure
    if failure is None or not is_before_rank:
        return None
    return next(select_messages(failure.summary, (Code.DEVICE_FAILED,)), None)


def _find_denial(report: HostReport) -> Reason | None:
    """Return the store's denial of a health check. Each node has its own keys and clock, unlike an outage."""
    failure = report.rank.failure
    if failure is None or report.health is None or not report.health.apart:
        return None
    return next(select_messages(failure.summary, (Code.S3_DENIED,)), None)


def _find_misconfiguration(job: Job, report: HostReport) -> Reason | None:
    """Return the fault in the node's installation or settings that a rank reports."""
    failure = report.rank.failure
    if failure is None:
        return None
    # A target that the job sets would follow it to each new worker.
    own = {Code.KERNEL_TARGET_UNSUPPORTED} if KERNEL_TARGET_VARIABLE in job.spec.environment else set()
    return next(select_messages(failure.summary, MISCONFIGURATIONS - own), None)


def _find_full_scratch(report: HostReport, storage: str) -> Reason | None:
    """Return the problem of an unwritable disk that a rank reports, unless it is the storage, which all nodes share."""
    folder = read_unwritable_folder(report.rank)
    if folder is None:
        return None
    is_in_storage = bool(storage) and folder.path.is_relative_to(storage)
    return None if is_in_storage else folder.why


def find_missing_feature(job: Job, seen: Seen, host: Host) -> NodeFault | None:
    """Return why a starting host's release is too old for the job, as evidence against all nodes of that release."""
    why = find_missing_support(job, seen, host.number)
    report = seen.report(host.number)
    if why is None or report is None:
        return None
    alike = (node for node, release in seen.node_releases.items() if release == report.release)
    return NodeFault("feature", (host.node, *alike), why, release=report.release)
