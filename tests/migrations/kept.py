"""Installation of the fixtures from keep.py into a home directory, without migrating them."""

import json
import shutil
import tarfile
from pathlib import Path

from service.store.archive import SETTINGS, extract_archive

STORAGE = "storage.tar.[gx]z"
RELEASES = sorted(path.parent for path in Path(__file__).parent.glob(f"*/{STORAGE}"))
PAUSED = sorted(path.parent for path in Path(__file__).parent.glob(f"*/*/{STORAGE}"))
"""The installations whose jobs are all paused."""


def bring(release: Path, home: Path) -> None:
    """Install a release's databases, from files or a backup archive, and its storage in a home folder."""
    home.mkdir(parents=True, exist_ok=True)
    for path in release.glob("*.db"):
        shutil.copy(path, home)
    if (release / "backup.tar.gz").exists():
        extract_archive(release / "backup.tar.gz", home)
        settings = json.loads((home / SETTINGS).read_text())
        (home / SETTINGS).unlink()
        if "isolation" in settings:
            (home / SETTINGS).write_text(json.dumps(settings | {"home": str(home)}))
    extract_storage(release, home)


def extract_storage(release: Path, home: Path) -> None:
    [file] = release.glob(STORAGE)
    extract_tar(file, home)


def extract_tar(file: Path, folder: Path) -> None:
    with tarfile.open(file) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # Debian 12's Python has no filters
        archive.extractall(folder)
