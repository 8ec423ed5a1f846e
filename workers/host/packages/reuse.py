"""Reuse of Muster's installed packages in a job's environment, so that MindSpore is not downloaded again.

Only their metadata is present while uv runs: it keeps the versions that fit and replaces the others. The files of the
remaining packages are linked afterwards, so uv can never write through a link into Muster's installation.
"""

import os
import re
import shutil
from collections.abc import Iterable
from contextlib import suppress
from importlib.metadata import Distribution, PackageNotFoundError, distribution
from importlib.util import cache_from_source
from pathlib import Path

from workers.host.packages.lock import canonical_name

PLACEHOLDER = "MUSTER_PLACEHOLDER"


def find_installed(names: Iterable[str]) -> dict[str, Distribution]:
    """Return the named packages of this interpreter and their dependencies, by canonical name."""
    found: dict[str, Distribution] = {}
    pending = list(names)
    while pending:
        if (name := canonical_name(pending.pop())) in found:
            continue
        with suppress(PackageNotFoundError):  # uv installs it from the index
            found[name] = distribution(name)
            # uv evaluates and installs dependencies that have markers.
            pending += [re.split(r"[^\w.-]", line)[0] for line in found[name].requires or () if ";" not in line]
    return found


def add_placeholder(package: Distribution, site: Path) -> None:
    """Make a package appear installed. conda and system packages are not relocatable, and are skipped."""
    installer = (package.read_text("INSTALLER") or "").strip()
    if installer not in ("pip", "uv"):
        return
    info = _info_folder(package)
    if not info:
        return
    contents = {name: package.read_text(name) or "" for name in ("METADATA", "WHEEL", PLACEHOLDER)}
    contents["RECORD"] = "".join(f"{info}/{name},,\n" for name in (*contents, "RECORD"))
    (site / info).mkdir()
    for name, text in contents.items():
        (site / info / name).write_text(text, encoding="utf-8")


def fill_placeholder(package: Distribution, site: Path, python: Path) -> None:
    """Provide a package's files if uv kept its placeholder."""
    info = site / _info_folder(package)
    if not (info / PLACEHOLDER).exists():
        return
    shutil.rmtree(info)
    for file in package.files or ():
        source = Path(str(file.locate()))
        if not source.is_file():
            continue
        if ".." not in file.parts:
            _link(source, site / file)
            if file.suffix == ".py" and (bytecode := Path(cache_from_source(str(source)))).exists():
                _link(bytecode, Path(cache_from_source(str(site / file))))
        elif file.parent.name == "bin":
            with suppress(PermissionError):  # an isolated team cannot run it with Muster's own Python either
                _copy_script(source, python)


def _info_folder(package: Distribution) -> str:
    found = re.search(r"^([^/\n]+\.dist-info)/METADATA,", package.read_text("RECORD") or "", re.MULTILINE)
    return found[1] if found else ""


def _link(source: Path, target: Path) -> None:
    if target.exists():  # one of the job's packages provides it
        return
    target.parent.mkdir(parents=True, exist_ok=True)
    try:
        os.link(source, target)
    except OSError:  # another file system, or another owner, as under isolation
        target.symlink_to(source)


def _copy_script(source: Path, python: Path) -> None:
    """Copy a console script such as msrun, and point it at the new interpreter."""
    target = python.with_name(source.name)
    data = source.read_bytes()
    if not target.exists():
        target.write_bytes(re.sub(rb"\A#!.*python.*", lambda _: b"#!" + bytes(python), data))
        shutil.copymode(source, target)
