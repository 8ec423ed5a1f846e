"""The record that `muster doctor` leaves on an emulated node, for jobs that need stream waits."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from tests.cann.node import Node
from workers.common.storage.artifacts.hccl_records import write_record
from workers.common.wire.hccl import MESH_DEVICES, HcclRecord
from workers.host.hccl import add_libraries, read_node_status
from workers.host.telemetry import read_devices


@contextmanager
def passing_doctor(node: Node) -> Iterator[None]:
    """Give the local ranks that start within the context a pass of all HCCL checks."""
    home = node.home / "muster"
    with patch.dict(os.environ, MUSTER_HOME=str(home)):
        status = add_libraries(read_node_status(read_devices(["npu"])), os.environ | node.variables)
        write_record(
            home, status.machine, "node", HcclRecord("", status.software, (), MESH_DEVICES, survives_abort=True)
        )
        yield
