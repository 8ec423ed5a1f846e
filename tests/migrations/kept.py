"""Installation of the fixtures from keep.py into a home directory, without migrating them."""

import json
import shutil
import tarfile
from pathlib import Path

from service.presence import SAVED_DATABASES
from service.store.archive import MAIN, METRICS, SETTINGS, extract_archive

STORAGE = "storage.tar.[gx]z"
LAUNCH_RECORD = "launch.json"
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


def bring_launch_home(stored: Path, home: Path) -> None:
    """Install the home directory of a stopped `muster launch`."""
    home.mkdir(mode=0o700)
    extract_archive(stored / "backup.tar.gz", home)
    (home / SAVED_DATABASES).mkdir()
    for name in (MAIN, METRICS):
        (home / name).rename(home / SAVED_DATABASES / name)
    settings = json.loads((home / SETTINGS).read_text())
    (home / SETTINGS).write_text(json.dumps(settings | {"home": str(home)}))
    shutil.copy(stored / LAUNCH_RECORD, home)
    extract_storage(stored, home)


def extract_storage(release: Path, home: Path) -> None:
    [file] = release.glob(STORAGE)
    extract_tar(file, home)


def extract_tar(file: Path, folder: Path) -> None:
    with tarfile.open(file) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # Debian 12's Python has no filters
        archive.extractall(folder)
