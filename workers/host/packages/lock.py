"""Lock files: the exact package versions and Git commits of a job's environment, in requirements-file syntax."""

import json
import re
from collections.abc import Iterable
from importlib.metadata import Distribution, distributions
from pathlib import Path

from workers.common.redaction import QUERY, USER_INFO

GIT_URL = re.compile(r"git\+(?P<url>\w+://[^/\s]*/[^@#\s]+)(@[^#\s]+)?")


def canonical_name(name: str) -> str:
    """Normalize a package name (PEP 503)."""
    return re.sub(r"[-_.]+", "-", name).lower()


def freeze(venv: Path) -> str:
    """Return the lock of a virtual environment."""
    sites = [str(site) for site in venv.glob("lib/python*/site-packages")]
    return "".join(sorted(f"{lock_line(package)}\n" for package in distributions(path=sites)))


def lock_line(package: Distribution) -> str:
    """Return a package's line in a lock."""
    pin = f"{canonical_name(package.name)}=={package.version}"
    origin = json.loads(package.read_text("direct_url.json") or "{}")
    return f"{pin}  # {_repository(origin['url'])} {origin['vcs_info']['commit_id']}" if "vcs_info" in origin else pin


def apply_lock(lines: Iterable[str], lock: str) -> list[str]:
    """Return requirement lines that admit only the locked versions and commits."""
    commits = dict(re.findall(r"  # (\S+) (\w+)$", lock, re.MULTILINE))

    def pin_commit(found: re.Match[str]) -> str:
        commit = commits.get(_repository(found["url"]))
        return f"git+{found['url']}@{commit}" if commit else found[0]

    return [*(GIT_URL.sub(pin_commit, line) for line in lines), *lock.splitlines()]


def _repository(url: str) -> str:
    return QUERY.sub(r"\1", USER_INFO.sub("", url)).replace("://@", "://").removesuffix(".git")
