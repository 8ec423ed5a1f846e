"""Listing of a process's children without a scan of all processes (Linux)."""

import os
from contextlib import suppress
from pathlib import Path

import psutil

OWN_CHILDREN = Path("/proc/thread-self/children")
"""It exists only in kernels with CONFIG_PROC_CHILDREN."""


def list_children(process: psutil.Process, *, recursive: bool = False) -> list[psutil.Process]:
    """Return what `process.children` does, which reads the status of every process on the node.

    This is for monitoring: a child can be missing from one result while its siblings exit.
    """
    if not OWN_CHILDREN.exists():
        return list(process.children(recursive=recursive))
    children = []
    for pid in _read_child_ids(process.pid):
        with suppress(psutil.NoSuchProcess):
            child = psutil.Process(pid)
            children += [child, *list_children(child, recursive=True)] if recursive else [child]
    return children


def _read_child_ids(pid: int) -> list[int]:
    try:
        threads = os.listdir(f"/proc/{pid}/task")
    except (FileNotFoundError, ProcessLookupError) as error:
        raise psutil.NoSuchProcess(pid) from error
    ids: list[int] = []
    for thread in threads:
        with suppress(FileNotFoundError, ProcessLookupError), open(f"/proc/{pid}/task/{thread}/children", "rb") as file:
            ids += map(int, file.read().split())
    return ids
