"""Validation of secret names. Errors never repeat a malformed name, which may be a pasted value."""

import re
from collections.abc import Collection, Iterator
from typing import Annotated, Any

from pydantic import BeforeValidator

from workers.common.jobfolder.aliases import AliasError
from workers.common.spec.errors import Json, field_error

MAX_JOB_SECRETS, MAX_NAME_CHARACTERS = 32, 128
NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
RESERVED = re.compile(
    r"(MUSTER|LD|LC|OMP|OPENBLAS|GLOG|ASCEND)_.*|PYTHON(PATH|HOME|UNBUFFERED|HASHSEED)|PATH|HOME|LANG|TZ|TMPDIR"
    r"|TOOLCHAIN_HOME|CUDA_(VISIBLE_DEVICES|HOME|DEVICE_ORDER)|RANK_(ID|SIZE)|DEVICE_ID"
    r"|(ONE)?DNNL?_MAX_CPU_ISA|NPY_(DIS|EN)ABLE_CPU_FEATURES|MS_(ROLE|JIT|NODE_ID|(WORKER|SCHED|TOPO|CPU)_.*)"
    r"|(ONEDNN|DNNL)_MAX_CPU_ISA"
)
"""Variables that Muster sets, or that a process reads before it receives its secrets."""


def find_name_problem(name: str) -> str | None:
    """Return why a secret cannot have this name, or None."""
    if len(name) > MAX_NAME_CHARACTERS or not NAME.fullmatch(name):
        return (
            f"a secret's name must be 1 to {MAX_NAME_CHARACTERS} ASCII letters, digits and '_', with no leading digit; "
            "give only the name here, and set the value with `muster secret set NAME`"
        )
    if RESERVED.fullmatch(name):
        return f"{name} is set by Muster or read at process startup; choose another name for the secret"
    return None


def parse_names(value: Any) -> list[str]:
    """Return the distinct names in a list, or in a string that separates them with commas or spaces."""
    names = value.replace(",", " ").split() if isinstance(value, str) else [] if value is None else value
    # Unlike other errors, an AliasError chooses the value that the response shows.
    if not isinstance(names, list | tuple) or not all(isinstance(name, str) for name in names):
        problem = "must be a list of names, such as [HF_TOKEN]; set each value with `muster secret set NAME`"
        raise AliasError("secrets", None, problem)
    names = list(dict.fromkeys(names))
    if len(names) > MAX_JOB_SECRETS:
        raise AliasError("secrets", None, f"has {len(names)} names, above {MAX_JOB_SECRETS}; remove the unused ones")
    if found := next(filter(None, map(find_name_problem, names)), None):
        raise AliasError("secrets", None, found)
    return names


def check_clashes(secrets: Collection[str], environment: Collection[str]) -> Iterator[Json]:
    """Yield an error for each secret that the spec also sets as a plain variable."""
    for name in secrets:
        if name in environment:
            yield field_error("secrets", name, "`environment` sets this variable too; remove it there")


SecretNames = Annotated[list[str], BeforeValidator(parse_names)]
