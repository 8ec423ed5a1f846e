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
CREATE_RULESET = 444
ADD_RULE = 445
RESTRICT_SELF = 446
"""Landlock's system calls, which have the same numbers on x86-64 and aarch64."""
PR_SET_NO_NEW_PRIVS = 38
READ = 0b1101
FILE_RIGHTS = 0b111 | 1 << 14
SCOPE_SOCKETS_AND_SIGNALS = 0b11


def find_landlock_version() -> int:
    """Return the kernel's Landlock ABI, or 0. ABI 1 is unusable: it forbids moving a file to another folder."""
    version: int = LIBC.syscall(CREATE_RULESET, None, ctypes.c_size_t(0), 1)
    return version if version >= 2 else 0


def _check(result: int) -> int:
    if result < 0:
        raise OSError(code := ctypes.get_errno(), os.strerror(code))
    return result


def _apply_landlock(version: int, readable: Sequence[str], writable: Sequence[str]) -> None:
    rights = (1 << (15 if version >= 3 else 14)) - 1
    attributes = struct.pack("QQQ", rights, 0, SCOPE_SOCKETS_AND_SIGNALS if version >= 6 else 0)
    rules = _check(LIBC.syscall(CREATE_RULESET, attributes, ctypes.c_size_t(len(attributes)), 0))
    for paths, access in ((readable, READ), (writable, rights)):
        for path in filter(os.path.exists, paths):
            rule = struct.pack("=Qi", access if os.path.isdir(path) else access & FILE_RIGHTS, os.open(path, os.O_PATH))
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
    _check(LIBC.capset(struct.pack("Ii", 0x20080522, 0), bytes(24)))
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
