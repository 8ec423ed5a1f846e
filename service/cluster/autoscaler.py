"""Ray's autoscaler (v2) for a head that Muster started.

This replaces Ray's monitor, which also serves metrics on a fixed port. It connects only to the head and the provider.
"""

import json
import logging
import time
from collections.abc import Callable
from typing import Any

from ray._raylet import GcsClient  # type: ignore[attr-defined]
from ray.autoscaler._private.constants import AUTOSCALER_UPDATE_INTERVAL_S
from ray.autoscaler.v2.autoscaler import Autoscaler
from ray.autoscaler.v2.instance_manager.config import AutoscalingConfig, IConfigReader
from ray.autoscaler.v2.instance_manager.node_provider import NodeProviderAdapter
from ray.autoscaler.v2.instance_manager.reconciler import Reconciler
from ray.core.generated.instance_manager_pb2 import NodeKind

TOKEN_PLACEHOLDER = "{{join_token}}"  # noqa: S105 - replaced with a token


class _Config(AutoscalingConfig, IConfigReader):  # type: ignore[misc]
    """A fixed config that gives each launch a new join token."""

    def __init__(self, config: dict[str, Any], create_token: Callable[[], str]) -> None:
        super().__init__(config, skip_content_hash=True)
        self._create_token = create_token

    def get_cached_autoscaling_config(self) -> AutoscalingConfig:
        return self

    def refresh_cached_autoscaling_config(self) -> None:
        """Do nothing: the controller reads the config only at startup, and the autoscaler must use the same one."""

    def get_cloud_node_config(self, ray_node_type: str) -> Any:
        return self._insert_token(super().get_cloud_node_config(ray_node_type))

    def get_worker_start_ray_commands(self) -> Any:
        return self._insert_token(super().get_worker_start_ray_commands())

    def _insert_token(self, value: Any) -> Any:
        text = json.dumps(value)
        return json.loads(text.replace(TOKEN_PLACEHOLDER, self._create_token())) if TOKEN_PLACEHOLDER in text else value


def ignore_head() -> None:
    """Hide the head node from the autoscaler, since the provider did not start it.

    Ray would wait for the provider to list a running head, or terminate a listed one that never reports its instance.
    """
    list_instances = NodeProviderAdapter.get_non_terminated

    def list_workers(adapter: NodeProviderAdapter) -> dict[str, Any]:
        return {name: item for name, item in list_instances(adapter).items() if item.node_kind != NodeKind.HEAD}

    NodeProviderAdapter.get_non_terminated = list_workers
    Reconciler._is_head_node_running = staticmethod(lambda instance_manager: True)
    # Ray warns about every node without an instance id in every update.
    logging.getLogger(Reconciler.__module__).addFilter(lambda record: "has no instance id" not in record.getMessage())


class ProviderLoop:
    """Reconciles the provider's instances with the request that the controller has published."""

    def __init__(self, address: str, config: dict[str, Any], create_token: Callable[[], str]) -> None:
        ignore_head()
        logging.getLogger(Autoscaler.__module__).setLevel(logging.WARNING)  # it would log the provider's credentials
        self._gcs = GcsClient(address=address)
        self._autoscaler = Autoscaler(config["cluster_name"], _Config(config, create_token), self._gcs)

    def update(self) -> None:
        """Run one reconciliation, and report its outcome to the head. Ray logs the errors of a failed one."""
        if (state := self._autoscaler.update_autoscaling_state()) is not None:
            # The head ignores reports with a lower version, and Ray's counter restarts with the process.
            state.autoscaler_state_version = time.time_ns() // 1_000_000
            self._gcs.report_autoscaling_state(state.SerializeToString())

    def run(self) -> None:
        """Reconcile until the process is stopped."""
        while True:
            self.update()
            time.sleep(AUTOSCALER_UPDATE_INTERVAL_S)
