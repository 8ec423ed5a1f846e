"""`python -I -S enter.py RULES COMMAND...` gives up root, applies Landlock, and executes the command.

It uses only the standard library. It is a program of its own, because a fork would keep the caller's credentials in
memory.
"""

import ctypes
import json
import os
import resource
import struct
import sys
from collections.abc import Sequence
from contextlib import suppress

LIBC = ctypes.CDLL(None, use_errno=True)
# Landlock's system calls have the same numbers on x86-64 and aarch64.
CREATE_RULESET = 444
ADD_RULE = 445
RESTRICT_SELF = 446
PR_SET_NO_NEW_PRIVS = 38
CAPABILITY_VERSION_3 = 0x20080522
READ = 0b1101
"""Landlock's rights EXECUTE, READ_FILE and READ_DIR."""
FILE_RIGHTS = 0b111 | 1 << 14
"""The rights that a rule may grant on a single file: EXECUTE, WRITE_FILE, READ_FILE and TRUNCATE."""
SCOPE_SOCKETS_AND_SIGNALS = 0b11


def find_landlock_version() -> int:
    """Return the kernel's Landlock ABI, or 0. ABI 1 is unusable: it forbids moving a file to another folder."""
    version: int = LIBC.syscall(CREATE_RULESET, None, ctypes.c_size_t(0), 1)
    return version if version >= 2 else 0


def _check(result: int) -> int:
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return result


def _apply_landlock(version: int, readable: Sequence[str], writable: Sequence[str]) -> None:
    right_count = 15 if version >= 3 else 14  # ABI 3 adds TRUNCATE
    all_rights = (1 << right_count) - 1
    scopes = SCOPE_SOCKETS_AND_SIGNALS if version >= 6 else 0
    attributes = struct.pack("QQQ", all_rights, 0, scopes)
    rules = _check(LIBC.syscall(CREATE_RULESET, attributes, ctypes.c_size_t(len(attributes)), 0))
    for paths, rights in ((readable, READ), (writable, all_rights)):
        for path in filter(os.path.exists, paths):
            granted = rights if os.path.isdir(path) else rights & FILE_RIGHTS
            rule = struct.pack("=Qi", granted, os.open(path, os.O_PATH))
            _check(LIBC.syscall(ADD_RULE, rules, 1, rule, 0))
    _check(LIBC.syscall(RESTRICT_SELF, rules, 0))


def _set_limits() -> None:
    # Processes can multiply faster than a host samples them, so the kernel keeps most process ids for others.
    with open("/proc/sys/kernel/pid_max") as pids, open("/proc/sys/kernel/threads-max") as threads:
        tasks = min(int(pids.read()), int(threads.read())) // 2
    for kind, value in ((resource.RLIMIT_NPROC, tasks), (resource.RLIMIT_NICE, 20)):
        with suppress(ValueError):  # the present limit is lower, and a container may not raise it
            resource.setrlimit(kind, (value, value))


def _drop_privileges(uid: int, gid: int, groups: Sequence[int]) -> None:
    os.setgroups(groups)
    os.setresgid(gid, gid, gid)
    os.setresuid(uid, uid, uid)
    # With some securebits, capabilities survive a change of the uid.
    _check(LIBC.capset(struct.pack("Ii", CAPABILITY_VERSION_3, 0), bytes(24)))
    _check(LIBC.prctl(PR_SET_NO_NEW_PRIVS, *map(ctypes.c_ulong, (1, 0, 0, 0))))


def main() -> None:
    """Confine this process, and replace it with the command."""
    rules = json.loads(sys.argv[1])
    command = sys.argv[2:]
    _set_limits()
    _drop_privileges(rules["uid"], rules["gid"], rules["groups"])
    if rules["landlock"]:
        _apply_landlock(rules["landlock"], rules["readable"], rules["writable"])
    os.umask(0o077)
    os.execv(command[0], command)  # noqa: S606 - the caller's command


if __name__ == "__main__":
    main()
