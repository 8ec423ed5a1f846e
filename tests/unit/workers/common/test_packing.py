"""Selection of a code bundle's files, and reporting of excluded ones."""

from pathlib import Path

import pytest

from workers.common.jobfolder import packing
from workers.common.jobfolder.bundle import BundleError, files
from workers.common.jobfolder.data_files import open_sources
from workers.common.jobfolder.packing import pack, select_files


def folder(place: Path, **sizes: int) -> Path:
    """Create a code folder with a 10-byte program and files of the given sizes. `__` in a name means a slash."""
    for name, size in {"program.py": 10, **{name.replace("__", "/"): size for name, size in sizes.items()}}.items():
        (place / name).parent.mkdir(parents=True, exist_ok=True)
        (place / name).write_bytes(b"#" * size)
    return place


def packed(place: Path) -> set[str]:
    return set(files(pack(place)[1]))


@pytest.fixture
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    """Limit bundles to 1000 bytes."""
    monkeypatch.setattr(packing, "MAX_BYTES", 1000)


def test_ignored_files_are_excluded(tmp_path: Path) -> None:
    place = folder(tmp_path, outputs__a=9, data__big=9, data__words=9, data__deep__x=9, data__deep__y=9, notes=9)
    (place / ".musterignore").write_text("# results\noutputs/\n/data/*\n!/data/words\n!/data/deep\n", encoding="utf-16")
    (place / "data/deep/.musterignore").write_text("x\n")
    assert packed(place) == {
        "program.py",
        "notes",
        "data/words",
        "data/deep/y",
        ".musterignore",
        "data/deep/.musterignore",
    }


def test_caches_environments_and_home_directories_are_excluded_under_any_name(tmp_path: Path) -> None:
    place = folder(tmp_path, my__pyvenv=1)
    installed = ("env/pyvenv.cfg", "env/lib/a.py", "conda/conda-meta/history", "run/ray.token", "run/user.token")
    for name in ("__pycache__/a.pyc", ".DS_Store", *installed):
        (place / name).parent.mkdir(parents=True, exist_ok=True)
        (place / name).write_text("")
    assert packed(place) == {"program.py", "my/pyvenv"}
    as_data = {path.relative_to(place).parts[0] for path in open_sources({"data": place})["data/"].files}
    assert as_data == {"program.py", "my", "env", "conda"}


def test_gitignored_files_are_included_while_they_fit(tmp_path: Path, small: None) -> None:
    place = folder(tmp_path, data__words=100)
    (place / ".gitignore").write_text("data/\noutputs/\n*.log\n")
    assert "data/words" in packed(place)
    assert select_files(place).warnings() == []
    folder(place, outputs__model=2000)
    assert packed(place) == {"program.py", ".gitignore"}
    assert select_files(place).warnings() == [
        "excluded by .gitignore: data/, outputs/; add !NAME to .musterignore to upload a file that the program needs"
    ]
    (place / ".musterignore").write_text("!data/\n")
    assert packed(place) == {"program.py", ".gitignore", ".musterignore", "data/words"}


def test_a_folder_that_is_too_large_names_its_largest_files(
    tmp_path: Path, small: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    place = folder(tmp_path, data__a=3 << 20, b=1 << 20)
    with pytest.raises(
        BundleError, match=r"largest: data/a 3\.0 MiB, b 1\.0 MiB.*; list unneeded files in \.musterignore"
    ):
        pack(place)
    monkeypatch.setattr(packing, "MAX_FILES", 2)
    with pytest.raises(BundleError, match=r"3 files, above the limit of 2; most are in \./ 2, data/ 1"):
        pack(place)


@pytest.mark.parametrize("name", [".gitignore", ".musterignore"])
def test_a_link_that_is_ignored_does_no_harm(tmp_path: Path, name: str) -> None:
    place = folder(tmp_path / "code")
    (place / "data").symlink_to(tmp_path)
    with pytest.raises(BundleError, match=r"data is a link.*list it in \.musterignore"):
        pack(place)
    (place / name).write_text("data\n")
    assert packed(place) == {"program.py", name}
