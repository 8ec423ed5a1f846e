"""Detection of network file systems, which lack the shared memory that SQLite's write-ahead log needs."""

import re
from pathlib import Path

from service.errors import Unsupported

NETWORK = frozenset(
    {
        "9p", "acfs", "afs", "beegfs", "ceph", "ceph-fuse", "cifs", "davfs", "gcsfuse", "glusterfs", "gpfs", "juicefs",
        "lustre", "mfs", "ncpfs", "nfs", "nfs3", "nfs4", "ocfs2", "orangefs", "panfs", "pvfs2", "quobyte", "rclone",
        "s3fs", "smb3", "smbfs", "sshfs", "wekafs",
    }
)  # fmt: skip
"""Type names from /proc/self/mounts, without the `fuse.` prefix."""
MOUNTS = Path("/proc/self/mounts")
ESCAPED = re.compile(r"\\([0-7]{3})")


def require_local_filesystem(file: Path) -> None:
    """Raise Unsupported if an SQLite file, existing or not, is on a network file system."""
    file = file.resolve()
    file.exists()  # trigger any automount
    kind = kind_of(file, MOUNTS.read_text(errors="surrogateescape"))
    if kind.removeprefix("fuse.") in NETWORK:
        raise Unsupported(
            f"{file.parent} is on {kind}, but SQLite needs a local disk: set MUSTER_HOME to a local directory "
            "(copy this one there while Muster is stopped), or use PostgreSQL (--database)"
        )


def kind_of(path: Path, mounts: str) -> str:
    """Return the file system type of a path. The last mount on a mount point hides earlier ones."""
    filesystem, depth = "", 0
    for line in mounts.splitlines():
        _, point, kind, *_ = line.split(" ")
        place = Path(ESCAPED.sub(lambda code: chr(int(code[1], 8)), point))
        if path.is_relative_to(place) and len(place.parts) >= depth:
            filesystem, depth = kind, len(place.parts)
    return filesystem
