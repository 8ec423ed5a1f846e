"""The controller's side of Ray's autoscaler (v2): the cluster resource constraint, and the autoscaler's status."""

import time

from ray._raylet import IMPLICIT_RESOURCE_PREFIX  # type: ignore[attr-defined]
from ray.autoscaler.v2.sdk import request_cluster_resources
from ray.core.generated.autoscaler_pb2 import GetClusterStatusReply
from ray.experimental.internal_kv import internal_kv_get_gcs_client

from service.control.state.workers import AutoscalerSeen, WorkerRequest
from service.labels import GROUP_LABEL

WHOLE_NODE = {f"{IMPLICIT_RESOURCE_PREFIX}worker": 1}
"""A bundle that fills one node of any size, since Ray gives every node one unit of each implicit resource."""
NODE_ID_LABEL = "ray.io/node-id"
REPUBLISH_SECONDS = 10.0
"""Ray keeps a single request without fencing, which a deposed leader may have overwritten."""
SILENT_SECONDS = 60.0
FAILURE_SECONDS = 120.0
"""Time for which a failed launch is reported."""
CALL_TIMEOUT_SECONDS = 5


def list_bundles(request: WorkerRequest) -> list[dict[str, object]]:
    """Return one bundle per requested node, with its label selector."""
    others = {NODE_ID_LABEL: f"!in({','.join(sorted(request.excluded))})"} if request.excluded else {}
    return [
        {"resources": WHOLE_NODE, "label_selector": {GROUP_LABEL: group, **others}}
        for group, count in request.counts.items()
        for _ in range(count)
    ]


class WorkerRequests:
    """Publishes `wanted` and refreshes `seen`. Without a request it makes no call."""

    def __init__(self) -> None:
        self.wanted: WorkerRequest | None = None
        self.seen = AutoscalerSeen()
        self._published: WorkerRequest | None = None
        self._published_at = 0.0
        self._version = -1
        self._reported_at = 0.0

    def sync(self) -> None:
        """Send the request to Ray's head, and read the autoscaler's status. Blocks while the head is down."""
        wanted = self.wanted
        now = time.monotonic()
        if wanted is None:
            return
        gcs = internal_kv_get_gcs_client()
        if wanted != self._published or now - self._published_at >= REPUBLISH_SECONDS:
            request_cluster_resources(gcs.address, list_bundles(wanted), CALL_TIMEOUT_SECONDS)
            self._published = wanted
            self._published_at = now
        state = GetClusterStatusReply.FromString(gcs.get_cluster_status(CALL_TIMEOUT_SECONDS)).autoscaling_state
        if state.last_seen_cluster_resource_state_version != self._version:
            self._version = state.last_seen_cluster_resource_state_version
            self._reported_at = now
        failures = [item for item in state.failed_instance_requests if time.time() - item.failed_ts < FAILURE_SECONDS]
        failed_group = max(failures, key=lambda item: item.failed_ts).ray_node_type_name if failures else ""
        is_infeasible = bool(state.infeasible_cluster_resource_constraints)
        is_silent = now - self._reported_at > SILENT_SECONDS
        self.seen = AutoscalerSeen(is_silent, is_infeasible, failed_group)
