"""Classification of a failed connection to PostgreSQL, by its English message or else by its SQLSTATE.

A server answers in the language and the encoding of its locale. libpq reveals the SQLSTATE of a refusal only in a
verbose message, for which psycopg has no option, so a refusal that is not recognized is repeated with libpq itself.
The messages of libpq are always English, because Python does not apply LC_MESSAGES.
"""

import ctypes
import re
import select
import sys
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import psycopg
from psycopg import pq
from psycopg.conninfo import conninfo_attempts, make_conninfo

from workers.common.messages.codes import Code

EXHAUSTED = Code.DATABASE_CONNECTIONS_EXHAUSTED
MISTAKES = {
    Code.DATABASE_PASSWORD_REFUSED: r":  28P01: |(password|SASL) authentication failed|no password supplied",
    Code.DATABASE_MISSING: r':  3D000: |database ".*" does not exist|no such database',
    Code.DATABASE_ROLE_REFUSED: (
        r':  28000: (?!.*pg_hba)|role ".*" does not exist|not permitted to log in|no such user|authentication failed'
    ),
    Code.DATABASE_HOST_REFUSED: r":  28000: |pg_hba\.conf (entry|rejects)",
    Code.DATABASE_CONNECT_DENIED: r":  42501: |permission denied for database",
    Code.DATABASE_TLS_FAILED: r"certificate|does not support SSL",
    Code.DATABASE_URL_INVALID: r"invalid (connection option|\w+ value|integer value|port number)",
}
"""Patterns by message code. Some of the English ones are PgBouncer's."""
OUTAGES = {
    EXHAUSTED: r":  53300: |too many (clients|connections)|connection slots are reserved|no more connections",
    Code.DATABASE_READ_ONLY: r"session is read-only|hot standby mode",
    "database_unreachable": r":  57P03: |the database system is",
}
CAUSES = MISTAKES | OUTAGES
REPLY = re.compile(r"failed: [^:\n]+:  (.*)")
"""A server's message, which libpq writes after its severity and two spaces."""
CHINESE_FATAL = "致命错误".encode("gbk")
PQERRORS_VERBOSE = 2
REPLY_TIMEOUT_MS = 5000
MAX_ERROR_CHARACTERS = 300


def diagnose_refusal(message: str, options: Mapping[str, Any]) -> tuple[str, str]:
    """Return the result of `classify_refusal` for a connection with these options, which may be attempted again."""
    code, why = classify_refusal(message)
    if all(re.search("|".join(CAUSES.values()), reply) for reply in REPLY.findall(message)):
        return code, why
    messages = []
    with suppress(psycopg.OperationalError):  # a host name no longer resolves, so the first message has to do
        for conninfo in _list_attempts(options):
            if (refusal := _read_verbose_refusal(conninfo)) is None:
                return EXHAUSTED, why  # the usual cause of a refusal that passes at once
            messages.append(refusal)
    return classify_refusal("\n".join([*messages, message]))


def classify_refusal(message: str) -> tuple[str, str]:
    """Return the message code for libpq's message, and the part of it that shows the cause."""
    lines = message.splitlines() or [""]
    for code, pattern in (CAUSES | {"database_refused": REPLY.pattern}).items():
        if line := next((line for line in lines if re.search(pattern, line)), ""):
            return code, _shorten(line)
    return "database_unreachable", _shorten(lines[0])


def _shorten(line: str) -> str:
    reply = REPLY.search(line)
    return (reply[1] if reply else line).strip().removeprefix("connection failed: ")[:MAX_ERROR_CHARACTERS]


def _list_attempts(options: Mapping[str, Any]) -> list[str]:
    """Return a connection string for each address, without the options that are psycopg's own."""
    keywords = {each.keyword.decode() for each in pq.Conninfo.get_defaults()}
    known = {name: value for name, value in options.items() if name in keywords}
    return [make_conninfo("", **attempt) for attempt in conninfo_attempts(known)]


def _read_verbose_refusal(conninfo: str) -> str | None:
    """Connect, and return libpq's message, or None if the server accepts."""
    connection = pq.PGconn.connect_start(conninfo.encode())
    try:
        _load_libpq().PQsetErrorVerbosity(ctypes.c_void_p(connection.pgconn_ptr), PQERRORS_VERBOSE)
        _await_outcome(connection)
        if connection.status == pq.ConnStatus.OK:
            return None
        message = connection.error_message
        return message.decode("gb18030" if CHINESE_FATAL in message else "utf-8", errors="replace")
    finally:
        connection.finish()


def _await_outcome(connection: pq.abc.PGconn) -> None:
    """Return once the connection has succeeded, failed or timed out."""
    status: int = pq.PollingStatus.WRITING
    while connection.status not in (pq.ConnStatus.OK, pq.ConnStatus.BAD):
        poller = select.poll()
        poller.register(connection.socket, select.POLLIN if status == pq.PollingStatus.READING else select.POLLOUT)
        if not poller.poll(REPLY_TIMEOUT_MS):
            return
        status = connection.connect_poll()


def _load_libpq() -> ctypes.CDLL:
    """Return psycopg's own libpq. The handle of an extension module also finds the symbols of its libraries."""
    is_compiled = pq.__impl__ != "python"
    return ctypes.CDLL(sys.modules[pq.PGconn.__module__].__file__ if is_compiled else pq.misc.find_libpq_full_path())
