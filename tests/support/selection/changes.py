"""The change under test, according to Git, and the test cases that concern it."""

import os
import re
import subprocess
from collections.abc import Collection
from functools import cache
from pathlib import Path, PurePosixPath

import pytest

BASE_VARIABLE = "TEST_BASE"
RECENT_SECONDS = 6 * 3600
"""Without an upstream branch to compare with, the change is the commits of this period before the last one."""
SOURCE_FOLDERS = ("api", "service", "workers")


def run_git(root: Path, *arguments: str) -> str:
    """Return the output of a Git command, or nothing without Git, a repository or the named commit."""
    try:
        ended = subprocess.run(["git", *arguments], cwd=root, capture_output=True, text=True, check=True)
    except (OSError, subprocess.CalledProcessError):
        return ""
    return ended.stdout.strip()


def find_base(root: Path) -> str:
    """Return the commit from which the change branched off, or nothing if that is unknown."""
    if given := os.environ.get(BASE_VARIABLE):
        if not (base := run_git(root, "merge-base", "HEAD", given)):
            raise pytest.UsageError(f"{BASE_VARIABLE} is {given!r}; set it to a commit or a branch, or unset it")
        return base
    base = run_git(root, "merge-base", "HEAD", "origin/main")
    return "" if base == run_git(root, "rev-parse", "HEAD") else base


def list_changed_files(root: Path) -> tuple[str, ...]:
    """Return the files that differ from the base, including uncommitted edits."""
    base = find_base(root)
    if not base and (committed := run_git(root, "log", "-1", "--format=%ct")):
        base = run_git(root, "rev-list", "-1", f"--before=@{int(committed) - RECENT_SECONDS}", "HEAD")
    return tuple(run_git(root, "diff", "--name-only", base or "HEAD").splitlines())


@cache
def list_subjects(files: tuple[str, ...]) -> set[str]:
    """Return the names of the changed source modules and of their packages."""
    paths = [PurePosixPath(file) for file in files if file.partition("/")[0] in SOURCE_FOLDERS]
    return {name for path in paths for name in (path.stem, *path.parent.parts)} - {"__init__", *SOURCE_FOLDERS}


def is_touched(test: str, packages: Collection[str], files: tuple[str, ...]) -> bool:
    """Return whether a change touches a case's file, one of its `packages`, or a module or package that it names."""
    if test.partition("::")[0] in files:
        return True
    if any(file.startswith(tuple(packages)) for file in files):
        return True
    words = re.sub(r"[\W_]+", "_", f" {test} ")
    return any(f"_{subject}_" in words for subject in list_subjects(files))
