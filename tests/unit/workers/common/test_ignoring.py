"""Ignore patterns match as they do in Git."""

import subprocess

import pytest

from workers.common.jobfolder.ignoring import is_ignored, parse_patterns
from workers.common.jobfolder.packing import select_files


@pytest.mark.parametrize(
    ("lines", "path", "expected"),
    [
        ("*.log", "a/b.log", True),
        ("*.log", "b.logs", None),
        ("data", "a/data", True),
        ("/data", "a/data", None),
        ("a/data", "b/a/data", None),
        ("a/data", "a/data", True),
        ("data/", "data", None),
        ("data/", "data/", True),
        ("**/data", "a/b/data", True),
        ("a/**/data", "a/data", True),
        ("a/**/data", "a/b/c/data", True),
        ("data/**", "data/a/b", True),
        ("data/**", "data/", None),
        ("a/*", "a/b/c", None),
        ("x[0-9]", "x1", True),
        ("x[!0-9]", "x1", None),
        ("x?", "x/", None),
        ("# a", "# a", None),
        (r"\#a", "#a", True),
        (r"\!a", "!a", True),
        ("a  ", "a", True),
        (r"a\ ", "a ", True),
        ("*\n!a", "a", False),
        ("!a\n*", "a", True),
        ("A", "a", None),
        ("", "a", None),
        ("数据/", "数据/", True),
    ],
)
def test_a_pattern_matches_as_in_git(lines: str, path: str, expected: bool | None) -> None:
    rules = parse_patterns(lines.splitlines())
    assert is_ignored(rules, path.removesuffix("/"), is_folder=path.endswith("/")) is expected


@pytest.mark.system
def test_character_classes_select_the_same_files_as_git(tmp_path):
    (tmp_path / "data").mkdir()
    for name in ("data/train.csv", "data_old", "run-1"):
        (tmp_path / name).touch()
    (tmp_path / ".musterignore").write_text("data[!0-9]*\nrun[\\-_]1\n")
    selected = [str(path.relative_to(tmp_path)) for path in select_files(tmp_path).files]
    subprocess.run(["git", "init", "--quiet"], cwd=tmp_path, env={}, check=True)
    listed = subprocess.check_output(["git", "ls-files", "-o", "-X", ".musterignore"], cwd=tmp_path, env={}, text=True)
    assert selected == listed.split() == [".musterignore", "data/train.csv"]
