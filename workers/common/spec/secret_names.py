"""Validation of secret names. Errors never repeat a malformed name, which may be a pasted value."""

import re
from collections.abc import Collection, Iterator
from typing import Annotated, Any

from pydantic import BeforeValidator

from workers.common.jobfolder.aliases import AliasError
from workers.common.messages.reason import Json, Reason
from workers.common.spec.errors import field_error

MAX_JOB_SECRETS = 32
MAX_NAME_CHARACTERS = 128
NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
RESERVED = re.compile(
    r"(MUSTER|LD|LC|OMP|OPENBLAS|GLOG|ASCEND)_.*|PYTHON(PATH|HOME|UNBUFFERED|HASHSEED)|PATH|HOME|LANG|TZ|TMPDIR"
    r"|TOOLCHAIN_HOME|CUDA_(VISIBLE_DEVICES|HOME|DEVICE_ORDER)|RANK_(ID|SIZE)|DEVICE_ID"
    r"|(ONE)?DNNL?_MAX_CPU_ISA|NPY_(DIS|EN)ABLE_CPU_FEATURES|MS_(ROLE|JIT|NODE_ID|(WORKER|SCHED|TOPO|CPU)_.*)"
)
"""Variables that Muster sets, or that a process reads before it receives its secrets."""


def find_name_problem(name: str) -> Reason | None:
    """Return why a secret cannot have this name, or None."""
    if len(name) > MAX_NAME_CHARACTERS or not NAME.fullmatch(name):
        return Reason.of("secret_name_invalid", most=MAX_NAME_CHARACTERS)
    if RESERVED.fullmatch(name):
        return Reason.of("secret_name_reserved", name=name)
    return None


def parse_names(value: Any) -> list[str]:
    """Return the distinct names in a list, or in a string that separates them with commas or spaces."""
    names = [] if value is None else value
    if isinstance(value, str):
        names = value.replace(",", " ").split()
    # Unlike other errors, an AliasError chooses the value that the response shows.
    if not isinstance(names, list | tuple) or not all(isinstance(name, str) for name in names):
        problem = Reason.of("secret_names_invalid")
        raise AliasError("secrets", None, problem)
    names = list(dict.fromkeys(names))
    if len(names) > MAX_JOB_SECRETS:
        raise AliasError("secrets", None, Reason.of("secret_names_count", count=len(names), most=MAX_JOB_SECRETS))
    if found := next(filter(None, map(find_name_problem, names)), None):
        raise AliasError("secrets", None, found)
    return names


def check_clashes(secrets: Collection[str], environment: Collection[str]) -> Iterator[Json]:
    """Yield an error for each secret that the spec also sets as a plain variable."""
    for name in secrets:
        if name in environment:
            yield field_error("secrets", name, Reason.of("secret_in_environment"))


SecretNames = Annotated[list[str], BeforeValidator(parse_names)]
