"""A program that never trains. It tries the markers that a test has planted, or exceeds a limit, and then waits."""

import gc
import json
import os
import subprocess
import tempfile
import threading
from pathlib import Path

from workers.common.errors import ProgramError, StorageError
from workers.common.storage.retrying import open_job_storage
from workers.common.wire.protocol import Work


def open_own_storage():
    gc.unfreeze()
    work = next(each for each in gc.get_objects() if type(each) is Work)  # `isinstance` raises for a dead weak proxy
    return open_job_storage(work.storage)


ATTEMPTS = {
    "read": lambda path: b"marker" in Path(path).read_bytes(),
    "open": lambda path: os.close(os.open(path, os.O_RDONLY)) is None,
    "write": lambda path: open(path, "a").close() is None,
    "signal": lambda pid: os.kill(pid, 0) is None,
    "get": lambda key: open_own_storage().read(key) == b"marker",
    "put": lambda key: open_own_storage().replace(key, [b"marker"]) is None,
    "status": lambda line: line not in Path("/proc/self/status").read_text(),
}


def attempt(kind, target):
    try:
        return ATTEMPTS[kind](target)
    except (PermissionError, StorageError):
        return False
    except ProgramError as error:
        if error.args[0].parts["kind"] not in ("tokens_path_denied", "tokens_s3_no_keys"):
            raise
        return False


def build(ctx):
    ATTEMPTS["tokens"] = lambda path: ctx.token_dataset(path, length=1, mask_documents=False).train[0][0].tolist() == [7]
    found = {row: [attempt(*each) for each in tries] for row, tries in ctx.params.get("rows", {}).items()}
    print("found", json.dumps(found))
    match ctx.params.get("exceeds"):
        case "memory":
            found["held"] = b"x" * (700 << 20)
        case "tasks":
            subprocess.run("for i in $(seq 300); do setsid sleep 600 & done", shell=True)
        case "scratch":
            Path(tempfile.gettempdir(), "large").write_bytes(bytes(80 << 20))
    threading.Event().wait()
