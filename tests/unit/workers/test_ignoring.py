"""Ignore patterns match as they do in Git."""

import pytest

from workers.jobfolder.ignoring import is_ignored, parse_patterns


@pytest.mark.parametrize(
    ("lines", "path", "expected"),
    [
        ("*.log", "a/b.log", True), ("*.log", "b.logs", None), ("data", "a/data", True), ("/data", "a/data", None),
        ("a/data", "b/a/data", None), ("a/data", "a/data", True), ("data/", "data", None), ("data/", "data/", True),
        ("**/data", "a/b/data", True), ("a/**/data", "a/data", True), ("a/**/data", "a/b/c/data", True),
        ("data/**", "data/a/b", True), ("data/**", "data/", None), ("a/*", "a/b/c", None), ("x[0-9]", "x1", True),
        ("x[!0-9]", "x1", None), ("x?", "x/", None), ("# a", "# a", None), (r"\#a", "#a", True), (r"\!a", "!a", True),
        ("a  ", "a", True), (r"a\ ", "a ", True), ("*\n!a", "a", False), ("!a\n*", "a", True),
        ("A", "a", None), ("", "a", None), ("数据/", "数据/", True),
    ],
)  # fmt: skip
def test_a_pattern_matches_as_in_git(lines: str, path: str, expected: bool | None) -> None:
    rules = parse_patterns(lines.splitlines())
    assert is_ignored(rules, path.removesuffix("/"), is_folder=path.endswith("/")) is expected
