"""The node health check that runs before a rank starts."""

from pathlib import Path

from service.install.home import free_port
from tests.support.messages import has_code
from workers.common.storage.folder import FolderStorage
from workers.host.health import examine


def test_health_check_measures_the_node_and_reports_faults(tmp_path: Path) -> None:
    storage = FolderStorage(tmp_path / "storage")
    storage.put("nonce", b"n")
    well = examine(tmp_path, storage, "n", "")
    assert (well.wrong, well.apart) == ("", "")
    assert min(well.compute, well.memory, well.disk, well.storage) > 0
    assert has_code(examine(tmp_path, storage, "other", "").wrong, "storage_mismatch")
    assert has_code(examine(tmp_path, storage, "n", f"127.0.0.1:{free_port()}").apart, "peer_unreachable")
